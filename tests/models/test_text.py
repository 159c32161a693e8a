"""Tests for tokenization and text encoding."""

import logging
import unicodedata
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from transformers import CLIPTokenizer

from demo_t2v.models.text import (
    TextConditioner,
    encode_penultimate_hidden_states,
    record_truncations,
    warn_truncated,
)
from demo_t2v.pipeline import DemoPipeline
from helpers.tiny_networks import CAPTIONS

LENGTH = 16


@pytest.fixture(scope="module")
def condition(tiny_pipeline: DemoPipeline) -> TextConditioner:
    return TextConditioner(
        tiny_pipeline.tokenizer, tiny_pipeline.content_encoder, tiny_pipeline.motion_encoder
    )


@pytest.fixture(scope="module")
def tokenizer(tiny_pipeline: DemoPipeline) -> CLIPTokenizer:
    """A tokenizer trained on CAPTIONS, with a vocabulary of at most 600 tokens."""
    return tiny_pipeline.tokenizer


@torch.no_grad()
def test_embeddings_are_the_normalized_penultimate_hidden_states(
    condition: TextConditioner,
) -> None:
    """Compare with running all layers but the last manually, followed by the final norm."""
    encoder, ids = condition.content_encoder, condition.tokenize(CAPTIONS)
    causal = torch.full((LENGTH, LENGTH), float("-inf")).triu(1)[None, None]
    hidden = encoder.embeddings(input_ids=ids)
    for layer in encoder.encoder.layers[:-1]:
        output = layer(hidden, attention_mask=causal)
        hidden = output if isinstance(output, torch.Tensor) else output[0]
    weights = encoder.final_layer_norm
    mean, variance = hidden.mean(-1, keepdim=True), hidden.var(-1, keepdim=True, correction=0)
    expected = (hidden - mean) / (variance + weights.eps).sqrt() * weights.weight + weights.bias
    states = encode_penultimate_hidden_states(encoder, ids)
    torch.testing.assert_close(states, expected, rtol=1e-4, atol=1e-5)
    last = encoder(input_ids=ids).last_hidden_state
    assert not torch.allclose(states, last, atol=1e-2)


def test_short_prompt_is_padded(
    condition: TextConditioner, caplog: pytest.LogCaptureFixture
) -> None:
    ids = condition.tokenize(["a car", ""])
    start, end = condition.tokenizer.bos_token_id, condition.tokenizer.eos_token_id
    assert ids.shape == (2, LENGTH)
    assert ids[1].tolist() == [start] + [end] * (LENGTH - 1)
    text = condition.tokenizer.decode(ids[0], skip_special_tokens=True)
    assert text == "a car"
    assert not caplog.records


def test_long_prompt_is_truncated_with_a_warning(
    condition: TextConditioner, caplog: pytest.LogCaptureFixture
) -> None:
    """There is room for 14 tokens between start and end, and each word here is one token."""
    words = ["moves", "slowly", "a"] * 5
    fits, long = " ".join(words[:14]), " ".join([*words[:14], "slowly", "grows"])
    with caplog.at_level(logging.WARNING):
        whole, cut, again = condition.tokenize([fits, long, long])
    assert torch.equal(whole, cut)
    assert torch.equal(whole, again)
    assert int(condition.find_eot_index(cut[None])) == LENGTH - 1
    assert len(caplog.records) == 1
    assert caplog.messages[0].endswith("longer than 14 tokens. Dropped text: 'slowly grows'")


@pytest.mark.parametrize(
    ("rest", "quoted"),
    [
        ("\u732b" * 80, "\u732b" * 80),
        ("\u732b" * 81, "\u732b" * 77 + "..."),
        ("a cat " * 20, "a cat " * 12 + "a ..."),
    ],
    ids=["short", "without spaces", "with spaces"],
)
def test_warning_quotes_the_start_of_the_dropped_text(rest, quoted, caplog) -> None:
    warn_truncated(5, f"a prompt that ends with {rest}", rest)
    assert caplog.messages == [f"Truncated a prompt longer than 5 tokens. Dropped text: '{quoted}'"]


def test_truncations_of_other_threads_and_later_calls_are_not_recorded() -> None:
    with record_truncations() as truncations, ThreadPoolExecutor(1) as pool:
        pool.submit(warn_truncated, 1, "a dog", "dog").result()
        warn_truncated(1, "a cat", "cat")
    warn_truncated(1, "a cow", "cow")
    assert truncations == [
        ("a cat", "Truncated a prompt longer than 1 tokens. Dropped text: 'cat'")
    ]


def test_maximum_length_prompt_with_a_motion_token_is_not_truncated(
    condition: TextConditioner, caplog: pytest.LogCaptureFixture
) -> None:
    """The prompt has 12 ordinary tokens and a motion token with 2 embeddings."""
    encoders = condition.content_encoder, condition.motion_encoder
    words = {"hop": torch.zeros(2, 24)}
    with_words = TextConditioner(condition.tokenizer, *encoders, motion_words=words)
    ids = with_words.tokenize_motion(["moves slowly a " * 4 + "<hop>"])
    vocabulary = condition.content_encoder.config.vocab_size
    assert ids[0, -3:].tolist() == [vocabulary, vocabulary + 1, condition.tokenizer.eos_token_id]
    assert not caplog.records


def test_eot_index_is_the_first_end_of_text(condition: TextConditioner) -> None:
    end = condition.tokenizer.eos_token_id
    ids = torch.tensor([[1, end, end, end], [1, 2, 3, end], [1, 2, end, 4]])
    assert condition.find_eot_index(ids).tolist() == [1, 3, 2]


def test_trained_tokenizer_follows_clip_conventions(tokenizer: CLIPTokenizer) -> None:
    """The end-of-text ID must not be 2, which CLIPTextModel treats as "use the highest ID"."""
    pieces = tokenizer.tokenize("a car moves slowly")
    assert pieces == ["a</w>", "car</w>", "moves</w>", "slowly</w>"]
    assert 2 < tokenizer.eos_token_id == len(tokenizer) - 1 < 600
    assert tokenizer.bos_token_id == tokenizer.eos_token_id - 1
    assert sorted(tokenizer.get_vocab().values()) == list(range(len(tokenizer)))


def normalize(text: str) -> str:
    """Remove case and whitespace, which a CLIP tokenizer does not preserve."""
    folded = unicodedata.normalize("NFC", text)
    return "".join("".join(letter.lower() for letter in folded).split())


@settings(max_examples=150, deadline=None)
@given(text=st.text(max_size=30).filter(lambda text: "<|" not in text))
@example(text="the pear's GLÜCK, 子犬が走る 🚗🏽 100%!")
@example(text="\x00\x1f\u200b")
def test_any_text_round_trips_without_unknown_tokens(tokenizer: CLIPTokenizer, text: str) -> None:
    ids = tokenizer(text).input_ids
    assert ids[0] == tokenizer.bos_token_id
    assert ids[-1] == tokenizer.eos_token_id
    inner = ids[1:-1]
    assert tokenizer.eos_token_id not in inner
    assert tokenizer.bos_token_id not in inner
    assert normalize(tokenizer.decode(inner)) == normalize(text)
