"""Texts with the statistics of English, the same in every run."""
import itertools
import random

# Redis's default, roughly by frequency.
STOP_WORDS = "the of and to a in is that it was for on are as with they at be this or by but not there an their if will then these into no such".split()
WORDS_PER_TEXT = 250
_ONSETS = "b c d f g h j k l m n p r s t v w br ch cl cr dr fl gr pl pr sh sp st th tr".split()
_VOWELS = "a e i o u a e i o ea ou".split()
_CODAS = "b ck d g m n nd nt p r rk rm st t".split()
_ENDINGS = "s ed ing er ly ness ation".split()


def _vocabulary(size=50_000):
    """Words by falling frequency. Frequent words are shorter, and some words share a stem."""
    draw, words = random.Random(1), dict.fromkeys(STOP_WORDS)
    while len(words) < size:
        syllables = 1 if len(words) < 1_000 else draw.choice((1, 2, 2, 3))
        stem = "".join(draw.choice(_ONSETS) + draw.choice(_VOWELS) for _ in range(syllables)) + draw.choice(_CODAS)
        words |= dict.fromkeys(stem + ending for ending in ["", *draw.sample(_ENDINGS, draw.randrange(3))])
    return list(words)


VOCABULARY = _vocabulary()


def texts():
    """An endless series of texts. The frequencies of their words follow Zipf's law."""
    draw, weights = random.Random(2), list(itertools.accumulate(1 / (rank + 1) for rank in range(len(VOCABULARY))))
    while True:
        yield " ".join(draw.choices(VOCABULARY, cum_weights=weights, k=WORDS_PER_TEXT))


def texts_of(total_bytes):
    """The first texts, until they have so many bytes."""
    for text in texts():
        if total_bytes <= 0:
            return
        total_bytes -= len(text)
        yield text
