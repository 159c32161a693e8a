"""A substitute prompt does not lose a second action without a warning."""

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.synthetic.default_model import route_prompt


@pytest.mark.parametrize(
    ("prompt", "verb"),
    [
        ("a dog runs and jumps happily", "jumps"),
        ("a dog runs with a stick and happily jumps", "jumps"),
        ("a dog runs and stops suddenly", "stops"),
        ("a cheerful dog runs and also jumps", "jumps"),
        ("a running man waves happily", "waves"),
        ("a man is walking while waving", "waving"),
        ("a man in a tuxedo strides and waves", "strides"),
        ("a cheerful woman walks, waving", "waving"),
        ("a frog bounces and spins happily", "spins"),
        ("a frog moves up and spins happily", "moves up"),
        ("a frog jumps and walks happily", "walks"),
    ],
)
def test_dropped_action_is_named_and_the_suggested_timeline_works(prompt, verb):
    model, result = route_prompt(prompt)
    assert f"The action '{verb}' is dropped." in result.message
    timeline = result.message.split('"')[-2]
    new_model, followed = route_prompt(prompt, timeline)
    assert (new_model, followed.motion) == (model, timeline)
    assert "action" not in followed.message


@pytest.mark.parametrize(
    ("motion", "message"),
    [
        ("it runs and jumps happily", "'jumps' is dropped"),
        ("0: it sits; 8: it runs and jumps happily", "'jumps' is dropped"),
        ("it runs, then jumps, then sits happily", "cannot show this sequence"),
    ],
)
def test_action_dropped_from_a_motion_prompt_is_reported(motion, message):
    assert message in route_prompt("a dog in the snow", motion)[1].message


@pytest.mark.parametrize(
    "prompt",
    [
        "a dog runs and jumps",
        "a dog runs, then jumps happily",
        "a dog runs and sprints happily",
        "a man is standing and waving happily",
        "a man walks down steps",
        "a man runs two steps",
        "a man walks along the beach, waves crashing",
        "a man walks on the beach while waves crash",
        "a man walks as rain falls",
        "a man walks, rolling hills, falling snow",
        "a woman walks, her hair waving in the wind",
        "a car drives, wheels spinning",
        "a dog runs without stopping",
        "a dog runs and never stops",
        "a man walks in running shoes",
        "a man walking, dance music",
        "a man swims through big waves",
        "a bird flies up and soars happily",
        "a bus drives and races happily",
        "a dog runs and a cat jumps",
    ],
)
def test_no_action_is_reported_unless_the_subject_loses_one(prompt):
    assert "The action" not in route_prompt(prompt)[1].message


@pytest.mark.parametrize("prompt", ["a dog runs and barks", "a cheerful bird flies and lands"])
def test_no_timeline_is_suggested_that_the_model_cannot_show(prompt):
    message = route_prompt(prompt)[1].message
    assert message.endswith(f"The action '{prompt.split()[-1]}' is dropped.")


@pytest.mark.parametrize(
    ("frames", "end"), [(1, "is dropped."), (8, ' 4: a dog jumps".'), (32, ' 16: a dog jumps".')]
)
def test_suggested_timeline_fits_the_video(frames, end):
    config = InferenceConfig(num_frames=frames)
    assert route_prompt("a dog runs and jumps happily", config=config)[1].message.endswith(end)
