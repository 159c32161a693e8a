"""The camera's motion is reported as dropped, and never becomes the character's."""

import pytest

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.inference.synthetic.default_model import route_prompt
from demo_t2v.loaders.built_in import BUILT_IN


@pytest.mark.parametrize(
    ("prompt", "generated"),
    [
        ("a dog runs, camera pans left", "a dog runs"),
        ("a dog runs camera moves left", "a dog runs"),  # `tiny` knows all of these words
        ("a dog runs, camera tilts up", "a dog runs"),
        ("a dog runs, camera pans left, then right", "a dog runs"),
        ("a dog runs with the camera quickly moving left", "a dog runs"),
        ("a dog runs. Slow pan to the left.", "a dog runs"),
        ("a dog runs, left-to-right pan", "a dog runs"),
        ("a dog runs, tracking shot moving left", "a dog runs"),
        ("a dog runs, seen from the left", "a dog runs"),
        ("a dog runs when the camera moves to the left", "a dog runs"),
        ("a dog runs with a left camera pan", "a dog runs"),
        ("a dog runs panning left", "a dog runs"),
        ("a dog runs, truck left", "a dog runs"),
        ("[Pan left] a dog runs", "a dog runs"),
        ("the camera orbits a cat clockwise", "a cat"),
        ("the camera pans left as a dog runs to the right", "a dog runs to the right"),
        ("camera follows a dog running left", "a dog runs to the left"),
        ("a dog runs, camera pans left in the snow at night", "a dog runs in the snow at night"),
        ("camera pans across the park to the right, a dog runs", "a dog runs in the park"),
        ("a frog bounces, camera pans left", "a frog bounces on the grass"),
    ],
)
def test_camera_motion_is_dropped_with_a_warning(prompt, generated):
    _, result = route_prompt(prompt)
    assert result.prompt == generated
    assert result.differs
    assert result.message.startswith(f"Generating '{generated}' instead of '{prompt}'.")
    assert "cannot move the camera" in result.message


@pytest.mark.parametrize(
    ("motion", "generated"),
    [
        ("camera pans left", "a dog runs"),
        ("0: it sits; 8: it jumps, camera pans right", "0: it sits; 8: a dog jumps"),
    ],
)
def test_camera_motion_in_a_motion_prompt_is_dropped(motion, generated):
    _, result = route_prompt("a dog runs", motion)
    assert result.motion == generated
    assert "cannot move the camera" in result.message


@pytest.mark.parametrize(
    ("prompt", "kept"),
    [
        ("a man with a camera moves left", "left"),
        ("a dog facing the camera moves left", "left"),
        ("a dog looks at the camera and runs left", "left"),
        ("tracking shot of a dog running to the left", "left"),
        ("a dog zooms left", "left"),
        ("a dog facing camera moves left", "left"),
        ("a man holding his camera moves left", "left"),
        ("a dog runs past camera moving left", "left"),
        ("the camera shows a dog running left", "left"),
        ("a puppy dashes, wide shot in slow motion", "slow motion"),
        ("a dog runs, camera zoom", "camera zoom"),  # as in the training captions
    ],
)
def test_motion_of_the_character_is_kept(prompt, kept):
    _, result = route_prompt(prompt)
    assert kept in result.prompt
    assert "cannot move the camera" not in result.message


def test_suggested_prompt_ignores_the_direction_of_the_camera():
    vocabulary = Vocabulary.read(BUILT_IN["tiny"])
    assert "left" in vocabulary.find_nearest_prompt("a dog runs left")[0]
    suggestion, _ = vocabulary.find_nearest_prompt("a dog runs, camera pans left")
    assert suggestion == vocabulary.find_nearest_prompt("a dog runs")[0]
