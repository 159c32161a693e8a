"""Tests for `demo-t2v evaluate sensitivity`."""

import json
import math
import re
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from PIL import Image
from transformers import CLIPTextModel

from demo_t2v.evaluation.charts import CHART_COLORS, GROUP_WIDTH, draw_bar_chart
from demo_t2v.evaluation.sensitivity import compute_mean_pairwise_distances, measure_sensitivity
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.word_lists import WORD_LISTS, WordLists, read_word_lists
from demo_t2v.loaders.built_in import DEFAULT_MODEL
from demo_t2v.synthetic.sprites.renderer import BACKGROUNDS, MOTIONS, OBJECTS, SPEEDS
from helpers.in_process import run
from helpers.systems import link_or_copy

LISTS = WordLists(
    templates=("a {noun} {verb}", "the {noun} stands"),
    content={"noun": ("car", "fish", "pear")},
    motion={"verb": ("falls", "grows")},
)


class OneHot:
    """Encoders that each see one part of speech and map its words to orthogonal vectors."""

    name, fingerprint = "one-hot", ""

    def encode_prompts(self, prompts):
        words = {"content": LISTS.content["noun"], "motion": LISTS.motion["verb"]}
        found = {
            name: [[float(word in prompt) for word in seen] for prompt in prompts]
            for name, seen in words.items()
        }
        return {name: torch.tensor(states).double() for name, states in found.items()}


def test_distances_of_known_vectors():
    """The pairs are 90, 180 and 90 degrees apart, and the norms are 1, 2 and 1."""
    states = torch.tensor([[1.0, 0.0], [0.0, 2.0], [-1.0, 0.0]]).double()
    found = compute_mean_pairwise_distances(states)
    assert found["cosine"] == pytest.approx((1 + 2 + 1) / 3)
    assert found["relative_l2"] == pytest.approx((math.sqrt(5) / 1.5 + 2 + math.sqrt(5) / 1.5) / 3)
    assert [*compute_mean_pairwise_distances(torch.ones(4, 3).double()).values()] == pytest.approx(
        [0, 0]
    )


def test_the_prompts_of_a_group_differ_in_one_word():
    groups = LISTS.sample_groups("noun", 4)
    assert groups == LISTS.sample_groups("noun", 4)
    assert groups != LISTS.sample_groups("noun", 4, seed=1)
    assert groups[1] == ["the car stands", "the fish stands", "the pear stands"]
    for group in groups[::2]:
        assert [prompt.split()[1] for prompt in group] == ["car", "fish", "pear"]
        assert len({prompt.split()[2] for prompt in group}) == 1
    assert all(
        "falls" in first and "grows" in last for first, last in LISTS.sample_groups("verb", 3)
    )


def test_each_encoder_is_sensitive_to_what_it_sees():
    done: list[None] = []
    found = measure_sensitivity([OneHot()], LISTS, groups=3, on_group=lambda: done.append(None))
    assert len(done) == 6
    assert [(each.encoder, each.part, each.describes) for each in found] == [
        ("content", "noun", "content"),
        ("motion", "noun", "content"),
        ("content", "verb", "motion"),
        ("motion", "verb", "motion"),
    ]
    noun, _, verb, motion_verb = found
    assert noun.cosine == Estimate(1, None, 3, notes=noun.cosine.notes)
    assert "same value" in noun.cosine.notes[0]
    assert noun.relative_l2.value == pytest.approx(math.sqrt(2))
    assert verb.cosine.value == pytest.approx(0)
    assert motion_verb.cosine.value == pytest.approx(1)


def test_built_in_word_lists():
    for name in WORD_LISTS:
        lists = read_word_lists(name)
        for part, words in lists.parts.items():
            (group,) = lists.sample_groups(part, 1)
            assert len(set(group)) == len(set(words)) == len(words)
    lists = read_word_lists("sprites")  # the sprites models know only their caption words
    wordings = [wording for phrases in MOTIONS.values() for wording in phrases]
    known = set(" ".join([*OBJECTS, *BACKGROUNDS, *SPEEDS, *wordings, "a and"]).split())
    for part in lists.parts:
        for group in lists.sample_groups(part, 4):
            assert set(" ".join(group).split()) <= known


def test_words_of_the_paper_give_its_prompts(tmp_path: Path, monkeypatch):
    """Section 9.2 has 262,144 prompts. The expected one has the first word of each list."""
    monkeypatch.chdir(tmp_path)
    Path("paper").mkdir()  # a folder of this name does not hide the list
    lists = read_word_lists("paper")
    assert math.prod(len(set(words)) for words in lists.parts.values()) == 262_144
    first = {part: words[0] for part, words in lists.parts.items()}
    prompts = [template.format(**first) for template in lists.templates]
    assert prompts == ["A big cat walks quickly across the river."]


@pytest.mark.parametrize("name", ["paper", "english"])
def test_a_path_selects_a_file_with_a_built_in_name(tmp_path: Path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    Path(name).write_text(json.dumps(LISTS.model_dump()), encoding="utf-8")
    assert read_word_lists(name) != LISTS
    assert read_word_lists(f"./{name}") == LISTS


@pytest.mark.parametrize(
    ("args", "model", "words"),
    [((), DEFAULT_MODEL, "toys"), (("--model", "sprites"), "sprites", "sprites")],
)
def test_default_words_match_the_model(tmp_path: Path, args, model, words):
    with patch.object(
        WordLists, "sample_groups", autospec=True, side_effect=WordLists.sample_groups
    ) as sample:
        done = run(
            tmp_path,
            "evaluate",
            "sensitivity",
            *args,
            "--groups",
            2,
            "--seed",
            5,
            "--out",
            "s.json",
        )
    assert (done.returncode, done.stderr) == (0, "")
    tree = json.loads((tmp_path / "s.json").read_text("utf-8"))
    assert ([*tree["fingerprints"]], tree["words"]) == ([model], words)
    assert {call.args[-1] for call in sample.call_args_list} == {tree["seed"]} == {5}


def test_a_model_and_a_clip_from_the_command_line(flat_folder: Path, tmp_path: Path):
    """Loading the content encoder as a standalone CLIP gives the same sensitivities."""
    encoder = CLIPTextModel.from_pretrained(flat_folder / "content_encoder")
    encoder.save_pretrained(tmp_path / "clip")
    link_or_copy(tmp_path / "clip" / "tokenizer", flat_folder / "tokenizer")
    (tmp_path / "words.yaml").write_text(json.dumps(LISTS.model_dump()))
    done = run(
        tmp_path, "evaluate", "sensitivity", "--model", flat_folder, "--clip", "clip",
        "--words", "words.yaml", "--groups", 2, "--out", "new/s.json", "--plot", "new/s.png",
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")
    assert "verb (motion)" in done.stdout
    tree = json.loads((tmp_path / "new" / "s.json").read_text("utf-8"))
    by_encoder: dict[str, list[float]] = {}
    for each in tree["sensitivities"]:
        by_encoder.setdefault(each["encoder"], []).append(each["cosine"]["value"])
    assert list(by_encoder) == [
        f"{flat_folder}: content encoder", f"{flat_folder}: motion encoder", "clip",
    ]  # fmt: skip
    content, motion, clip = by_encoder.values()
    assert clip == pytest.approx(content)
    shown = re.findall(r"\d\.\d+(?:e-\d+)?", done.stdout.partition("relative L2")[2])
    assert {len(re.sub(r"^[0.]+|\.|e.*", "", text)) for text in shown if float(text)} == {3}
    assert float(shown[0]) == pytest.approx(content[0], rel=0.005)
    assert motion != pytest.approx(content)
    assert min(content) > 0
    assert set(tree["fingerprints"]) == {str(flat_folder), "clip"}
    assert Image.open(tmp_path / "new" / "s.png").format == "PNG"


def test_bar_height_is_proportional_to_its_value():
    estimates = [Estimate(0.1, (0.05, 0.2), 9), Estimate(0.05, None, 9), Estimate(0.0, None, 9)]
    image = np.asarray(draw_bar_chart(["a", "b\n(motion)", "c"], {"one": estimates}, "title"))
    color = [int(CHART_COLORS[0][start : start + 2], 16) for start in (1, 3, 5)]
    bars = (image == color).all(-1)[60:]  # below the legend
    one, two, three = (
        bars[:, 80 + GROUP_WIDTH * index : 80 + GROUP_WIDTH * (index + 1)] for index in range(3)
    )
    heights = [group[:, GROUP_WIDTH // 5].sum() for group in (one, two)]
    assert heights[0] == pytest.approx(2 * heights[1], abs=3)
    assert not three[:-1].sum(0).max() > 2


NOUNS, VERBS = {"noun": ("car", "bus")}, {"verb": ("falls", "grows")}


@pytest.mark.parametrize(
    ("template", "content", "motion", "problem"),
    [
        ("a {noun} {verb} {adverb}", NOUNS, VERBS, "'adverb'.*no word list"),
        ("a {noun} {verb}", {"noun": ("car", "car")}, VERBS, "'noun'.* 2 distinct"),
        ("a {noun}", NOUNS, VERBS, "No template.*'verb'"),
        ("a {noun", NOUNS, VERBS, "Write placeholders as {noun}"),
        ("a {noun}", NOUNS, NOUNS, "'noun'.*`content`.*`motion`"),
    ],
)
def test_bad_word_lists(template, content, motion, problem):
    with pytest.raises(ValueError, match=problem):
        WordLists(templates=(template,), content=content, motion=motion)
