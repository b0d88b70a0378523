"""Random data, which is the same on every rank and in every attempt."""

import fcntl
import os
import random
from pathlib import Path

WORDS = [first + second for first in "bdfgklmn" for second in "aeiou"]


def once(name, fill):
    """Returns a folder in the working directory, which the first rank to come fills."""
    folder = Path(name)
    lock = os.open(".", os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    if not folder.exists():
        folder.mkdir()
        fill(folder)
    os.close(lock)
    return folder


def texts(count):
    return [" ".join(random.Random(seed).choices(WORDS, k=12)) for seed in range(count)]


def write_texts(folder, count):
    lines = (f'{{"text": "{text}"}}\n' for text in texts(count))
    (folder / "train.json").write_text("".join(lines))


def write_images(folder, count, size=32):
    from PIL import Image

    folder.mkdir(parents=True, exist_ok=True)
    generator = random.Random(folder.name)
    for index in range(count):
        pixels = generator.randbytes(3 * size * size)
        Image.frombytes("RGB", (size, size), pixels).save(folder / f"{index}.png")
