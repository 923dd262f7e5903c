"""The two stages. They are written as for one machine, and know nothing about rpcnet."""

from __future__ import annotations

import json
import math
import re
import tomllib
from collections import Counter
from pathlib import Path

SETTINGS = Path(__file__).with_name("settings.toml")
DATA = Path(__file__).with_name("data")
RAW = DATA / "raw"
COUNTS = DATA / "counts"
KEYWORDS = DATA / "keywords"


def count_words(source: Path, target: Path) -> None:
    """Count the words of one text."""
    shortest = _setting("shortest_word")
    words = re.findall(r"\w+", source.read_text(encoding="utf-8").lower())
    _save(target, Counter(word for word in words if len(word) >= shortest))


def choose_keywords(source: Path, target: Path) -> None:
    """Rank the words of one text by tf-idf. That needs the counts of all texts, whichever host has made them."""
    texts = [json.loads(path.read_bytes()) for path in COUNTS.glob("*.json")]
    spread = Counter(word for text in texts for word in text)  # in how many texts each word occurs
    counts = json.loads(source.read_bytes())
    # The key is the negative tf-idf, so the words that are frequent here and rare elsewhere come first.
    ranked = sorted(counts, key=lambda word: (counts[word] * math.log(spread[word] / len(texts)), word))
    _save(target, ranked[: _setting("keywords_per_text")])


def _setting(name: str) -> int:
    return int(tomllib.loads(SETTINGS.read_text(encoding="utf-8"))[name])


def _save(target: Path, value: object) -> None:
    """Write under another name first, so that a later run never takes half a file for a finished one."""
    target.parent.mkdir(exist_ok=True)
    target.with_suffix(".tmp").write_text(json.dumps(value), encoding="utf-8")
    target.with_suffix(".tmp").replace(target)
