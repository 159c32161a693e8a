"""Tests for how the official scripts route flags, and when they drop the official config."""

import shlex

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.config.schema import build_key_map
from launch import get_command, split


@pytest.mark.parametrize(
    ("args", "count"),
    [
        ("'a dog runs'", 1),
        ("--prompts a.csv", 1),
        ("infer_dataset.csv_path=a.csv --out videos", 1),
        ("infer_dataset.csv_path=a.csv", 0),
        ("--out videos", 0),
        ("--prompts a.csv --model tiny", 0),
        ("--prompts a.csv model=tiny", 0),
        ("--prompts a.csv pretrained=a.pth", 0),
        ("--prompts a.csv --cfg mine.yaml", 0),
    ],
)
def test_dropping_the_config_warns_unless_a_model_is_named(caplog, args, count):
    split(["generate", "official.yaml", "--", *shlex.split(args)])
    assert caplog.text.count("`--config official.yaml`") == count


@pytest.mark.parametrize(
    ("command", "options", "flags"),
    [
        ("generate", "--num_g 1 --quiet -q --mod", "--dtype float32 --overwrite -o lr=5"),
        ("generate", "-i localhost:0 --log info", "--num_frames=4 --negative-prompt --include"),
        ("generate", "--launcher_a '--out=a b'", "infer_dataset.csv_path=a.csv --out videos"),
        ("train", "--hostfile overrides --help", "--caption-column 'a b' --path-column=c --json"),
    ],
)
def test_flags_go_to_their_owner_and_keep_the_config(command, options, flags):
    options, flags = shlex.split(options), shlex.split(flags)
    for args in (options + flags, flags + options):
        assert split([command, "a", *args]) == (options, [command, "--config", "a", *flags])


@pytest.mark.parametrize("args", ["train --clips=b", "train --cfg b", "generate --config b"])
def test_flag_that_names_another_source_drops_the_config(args):
    command, *flags = args.split()
    assert split([command, "a", *flags]) == ([], [command, *flags])


@pytest.mark.slow
@pytest.mark.parametrize("command", ["generate", "train"])
def test_no_flag_is_taken_from_deepspeed(command, capsys):
    runner = pytest.importorskip("deepspeed.launcher.runner")
    flags = [flag for param in get_command(command).params for flag in param.opts]
    keys = [key.rpartition(".")[2].replace("_", "-") for key in build_key_map(InferenceConfig)]
    for name in (*keys, "cfg-scale", "output", "output-dir", "sampler"):
        flags += [f"--{name}", f"--{name.replace('-', '_')}"]
    for flag in flags:
        if flag not in split([command, "a", flag])[0]:
            with pytest.raises(SystemExit):
                runner.parse_args([flag, "script"])
            assert "unrecognized arguments" in capsys.readouterr().err, flag
