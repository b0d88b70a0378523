"""examples/python/async_rl.py, in which playing and training sleep, and note when they do."""

import asyncio
import os
import time

import async_rl

from teson.actor import endpoint

PLAY_SECONDS = float(os.environ["PLAY_SECONDS"])


def sleep(role, seconds):
    began = time.time()
    time.sleep(seconds)
    with open(f"busy-{role}-{os.getpid()}", "a") as file:
        print(began, time.time(), file=file)


class Learner(async_rl.Learner):
    @endpoint
    def update(self, batch):
        # Two generators need as long for an update's prompts.
        sleep("learner", PLAY_SECONDS * async_rl.PROMPTS_PER_UPDATE / 2)
        super().update(batch)


class Generator(async_rl.Generator):
    def play(self, prompt, version):
        sleep("generator", PLAY_SECONDS)
        return super().play(prompt, version)


if __name__ == "__main__":
    asyncio.run(async_rl.main(Learner, Generator))
