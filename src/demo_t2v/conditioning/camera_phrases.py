"""Find the words of a prompt that describe the camera, such as "the camera pans left"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_NOUN: Final = "(?:camera|cam|lens|shot|view|viewpoint)"
_CAMERA_VERB: Final = r"(?:pan(?:s|ned|ning)?|doll(?:y|ies|ying)|(?:tilt|track|truck|zoom)\w*)"
_VERB: Final = (
    rf"(?:{_CAMERA_VERB}|(?<!slow )motion|movement|go|goes|going|fl(?:y|ies|ying)|spinning|"
    "(?:circl|cran|descend|drift|follow|glid|lower|mov|orbit|pull|push|ris|roll|rotat|shift|slid"
    "|spin|sweep|swing|swoop|travel|turn)(?:e|s|es|ed|ing)?)"
)
_DIRECTION: Final = (
    "(?:(?:(?:to|from|towards?) (?:the )?)?(?:left|right|up|down|back)(?:wards?)?|forwards?"
    "|(?:counter ?|anti ?)?clockwise|around|away|closer|higher|sideways|out"
    "|in(?! (?:an?|the|slow) ))"
)
_MANNER: Final = r"(?:\w+ly|very|slow|fast|quick|smooth|gentle|steady|is|keeps)"
_ADJECTIVE: Final = (
    f"(?:{_MANNER}|{_DIRECTION}|{_CAMERA_VERB}|an?|the|aerial|cinematic|crane|drone|handheld"
    "|moving|orbiting|rotating|wide)"
)
_CONJUNCTIONS: Final = ("and", "as", "but", "then", "when", "while")
_CLAUSE_START: Final = "|".join(["^", r"(?<=[^\w\s] )", *(rf"(?<=\b{w} )" for w in _CONJUNCTIONS)])
_BEFORE_OBJECT: Final = (
    *("a", "the", "his", "her", "its", "their", "my", "at", "to", "into", "past", "from"),
    *("toward", "towards", "facing", "holding"),
)
"""Words after which the camera is an object, as in "a man holding his camera moves left"."""
_NOT_AN_OBJECT: Final = "".join(rf"(?<!\b{word} )" for word in _BEFORE_OBJECT)
_STILL_VERB: Final = "(?:shows|showing|captures|capturing|films|filming|stays|remains) "
_ADJECTIVES: Final = f"(?:{_ADJECTIVE} ){{0,5}}"
_MANNERS: Final = f"(?:{_MANNER} ){{0,3}}"
_OPENINGS: Final = (
    # In "a man with a camera moves left", the camera does not start a clause.
    rf"(?:{_CLAUSE_START}){_ADJECTIVES}{_NOUN} (?:: )?{_MANNERS}(?:{_VERB}|{_DIRECTION}) ",
    rf"(?:{_CLAUSE_START})(?:the )?camera {_MANNERS}(?!{_STILL_VERB})\w+(?:s|ing) ",
    rf"\b(?:the )?{_NOUN} {_MANNERS}{_CAMERA_VERB} ",
    rf"\bwith (?:the )?camera {_MANNERS}{_VERB} ",
    rf"{_NOT_AN_OBJECT}\bcamera {_MANNERS}{_VERB} ",
    rf"\bwith {_ADJECTIVES}camera (?:pan|tilt|dolly) ",
    rf"(?:{_NOT_AN_OBJECT}\b(?:pan|pans|panning)|(?<=[^\w\s] )(?:truck|orbit)) (?={_DIRECTION} )",
    # "slow pan to the left" and "left-to-right pan", but not "a pan falls"
    rf"(?:{_CLAUSE_START}|\bwith ){_ADJECTIVES}(?:pan|pans|panning|dolly|tilt|tracking) "
    rf"(?={_MANNERS}(?:{_DIRECTION} |across |over |[^\w\s]|$))",
    r"\b(?:filmed|seen|shot|view|viewed) from the (?:left|right) ",
)
_LINK: Final = "(?:: |(?:, )?(?:and then|and|then) )"
_FURTHER_WORD: Final = f"(?:{_LINK}?(?:{_VERB}|{_DIRECTION}|{_MANNER}) )"
_PHRASE: Final = re.compile(f"(?:{'|'.join(_OPENINGS)}){_FURTHER_WORD}*")


def find_camera_phrases(words: Sequence[str]) -> list[range]:
    """Return the indices of each phrase about the camera among lowercase words and punctuation."""
    text = "".join(f"{word} " for word in words)
    return [
        range(text.count(" ", 0, found.start()), text.count(" ", 0, found.end()))
        for found in _PHRASE.finditer(text)
    ]
