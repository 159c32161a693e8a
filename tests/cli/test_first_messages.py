"""What a newcomer is told about a repeated prompt, an unsupported prompt and an unfinished run."""

import json
import re
from pathlib import Path

import pytest

from demo_t2v.cli import app
from demo_t2v.cli.errors import advise_on_device_errors, handle_cli_errors
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.synthetic.prompts.grammar import get_grammar
from helpers import in_process
from helpers.program import assert_one_line

QUICK = ("--steps", 1, "--frames", 2)


@pytest.fixture(autouse=True, scope="module")
def _reuse_model():
    with in_process.reuse_model({}):
        yield


@pytest.mark.slow
@pytest.mark.parametrize("prompt", ["a dog runs", "a frog jumps"])
def test_a_rerun_prints_the_existing_path(tmp_path, prompt):
    def generate(*options):
        done = in_process.run(tmp_path, "generate", prompt, *QUICK, *options)
        return done.stdout.strip(), re.findall(r"Already generated: (\S+)", done.stderr)

    first, existing = generate()
    assert (tmp_path / first).is_file()
    assert existing == []
    variant, _ = generate("--motion-strength", 0)
    assert generate() == ("", [first])
    assert generate("--motion-strength", 0) == ("", [variant])
    assert generate("--repeat", 2) == (first.replace("-0.", "-1."), [first])
    assert generate("--quiet") == ("", [])
    report, existing = generate("--json")
    assert (json.loads(report)["skipped"], existing) == (1, [])


@pytest.mark.parametrize("options", [(), ("--model", "tiny")])
def test_other_models_are_named_once(tmp_path, caplog, options):
    prompts = "a cat playing with a ball\na cat jumps on the bed\n"
    (tmp_path / "prompts.txt").write_text(prompts, encoding="utf-8")
    in_process.run(tmp_path, "generate", "--prompts", "prompts.txt", *QUICK, *options)
    assert "tiny cannot show 'ball'." in caplog.messages
    assert caplog.text.count("(Ryan-PR/DEMO), Wan and LTX accept any prompt") == 1


@pytest.mark.parametrize("run", ["runs/mine", "mine"])  # `mine/final` looks like a Hub repository
@pytest.mark.parametrize(
    "command",
    [
        "generate dog --lora {}",
        f"generate dog --model tiny --lora {{}}/{LORA_WEIGHTS}",
        "generate dog --model {}",
        "info --model {}",
        "convert {} out",
        "train --clips . --name next --model {}",
    ],
)
def test_a_missing_final_folder_names_the_latest_checkpoint(tmp_path, run, command):
    for step in ("00000050", "00000100"):
        checkpoint = tmp_path / run / "checkpoints" / step
        checkpoint.mkdir(parents=True)
        (checkpoint / "state.json").touch()
        (checkpoint / LORA_WEIGHTS).touch()
    done = in_process.run(tmp_path, *command.format(f"{run}/final").split())
    assert_one_line(done, 2, str(Path(run, "checkpoints", "00000100")))


def test_commands_without_a_device_option_do_not_recommend_it():
    advice = r"Set the environment variable DEMO_T2V_DEVICE to cpu, or set PYTORCH"
    with pytest.raises(UserError, match=advice), advise_on_device_errors():
        raise NotImplementedError("Conv3D is not supported on MPS")


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("\"addmm\" not implemented for 'Half'", "Use `mixed_precision=no`."),
        ("Conv3D is not supported on MPS", "Use a different --device, or set PYTORCH"),
    ],
)
def test_advice_on_the_dtype_is_given_only_for_dtype_errors(text, remedy, capsys):
    advice = advise_on_device_errors("Use `mixed_precision=no`", dtype_errors_only=True)
    with pytest.raises(SystemExit), handle_cli_errors(), advice:
        raise NotImplementedError(text)
    assert f". {remedy}" in capsys.readouterr().err


def test_other_errors_that_mention_the_device_option_are_unchanged():
    message = "The prompt 'Use my --device' is too long."
    with pytest.raises(UserError, match=message), advise_on_device_errors():
        raise UserError(message)


@pytest.mark.slow
def test_a_rerun_says_how_to_get_a_different_video(tmp_path):
    command = ("generate", "a dog runs", "--out", "videos", *QUICK)
    assert "--seed -1" not in in_process.run(tmp_path, *command).stderr
    assert "Pass --seed -1" in in_process.run(tmp_path, *command).stderr
    in_process.run(tmp_path, *command, "--seed", -1)
    assert len(list(tmp_path.glob("videos/*.mp4"))) == 2


def test_info_wraps_the_vocabulary_only_in_a_terminal(monkeypatch, capsys):
    vocabulary = "\n".join(get_grammar("tiny").describe())
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit, match="0"):
        app(["info"])
    assert vocabulary in capsys.readouterr().out
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    with pytest.raises(SystemExit, match="0"):
        app(["info"])
    output = capsys.readouterr().out
    end = output[output.index("Characters and") :]
    assert end.split() == vocabulary.split()
    assert max(map(len, end.splitlines())) <= 80
