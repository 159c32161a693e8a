"""Counts the steps of regular expressions, which `re` does not report, by replaying their use."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from re import _compiler, _parser
from typing import Any


class CountingPattern:
    """A stand-in for a pattern that repeats each call with a plain backtracking matcher.

    The results come from the real pattern. Raises AssertionError after `limit` steps.
    """

    def __init__(self, pattern: re.Pattern[str], limit: int) -> None:
        self.steps = 0
        self._pattern = pattern
        self._limit = limit
        self._tree = _parser.parse(pattern.pattern, pattern.flags)
        self._leaves: dict[str, re.Pattern[str]] = {}

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def _call(self, method: str, *arguments: Any) -> Any:
        text = arguments[-1]
        start = 0
        while start <= len(text):
            ends = self._match(list(self._tree), text, start)
            end = next((end for end in ends if method != "fullmatch" or end == len(text)), None)
            assert (end is None) == (self._match_with_re(method, text, start) is None)
            if method in ("match", "fullmatch") or (method == "search" and end is not None):
                break
            start = max(start + 1, end or 0)
        return getattr(self._pattern, method)(*arguments)

    def _match_with_re(self, method: str, text: str, start: int) -> re.Match[str] | None:
        match = self._pattern.fullmatch if method == "fullmatch" else self._pattern.match
        return match(text, start)

    def _match(self, nodes: Sequence[Any], text: str, start: int) -> Iterator[int]:
        """Yield each position at which a sequence of nodes can end, in the order of `re`."""
        if not nodes:
            yield start
            return
        for end in self._match_node(nodes[0], text, start):
            yield from self._match(nodes[1:], text, end)

    def _match_node(self, node: Any, text: str, start: int) -> Iterator[int]:
        self.steps += 1
        assert self.steps <= self._limit, f"{self._pattern.pattern} takes too many steps"
        kind, value = node
        if kind is _parser.SUBPATTERN:
            yield from self._match(list(value[-1]), text, start)
        elif kind is _parser.BRANCH:
            for branch in value[1]:
                yield from self._match(list(branch), text, start)
        elif kind is _parser.MAX_REPEAT:
            yield from self._repeat(*value, text, start)
        elif kind is _parser.POSSESSIVE_REPEAT:
            yield from islice(self._repeat(*value, text, start), 1)
        elif kind in (_parser.ASSERT, _parser.ASSERT_NOT) and value[0] > 0:  # a lookahead
            matches = next(self._match(list(value[1]), text, start), None) is not None
            if matches == (kind is _parser.ASSERT):
                yield start
        elif found := self._compile_leaf(node).match(text, start):
            yield found.end()

    def _repeat(self, least: int, most: int, body: Any, text: str, start: int) -> Iterator[int]:
        for end in self._match(list(body), text, start) if most else ():
            if end > start:
                yield from self._repeat(least - 1, most - 1, body, text, end)
        if least <= 0:
            yield start

    def _compile_leaf(self, node: Any) -> re.Pattern[str]:
        """Compile a node that takes constant time, such as a character class."""
        assert node[0] not in (_parser.MIN_REPEAT, _parser.ATOMIC_GROUP), "not supported yet"
        key = repr(node)
        if key not in self._leaves:
            self._leaves[key] = _compiler.compile(_parser.SubPattern(self._tree.state, [node]))
        return self._leaves[key]
