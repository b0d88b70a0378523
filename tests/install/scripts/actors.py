"""A program of actors that kills one of its procs, and goes on with new ones."""

import os
import signal

import torch

import teson.actor
from teson.actor import Actor, SupervisionError, current_rank, endpoint, this_host


class Scaler(Actor):
    @endpoint
    def scale(self, values, dies):
        if dies and current_rank().rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return values * (current_rank().rank + 1)


if __name__ == "__main__":
    teson.actor.unhandled_fault_hook = lambda failure: None
    for dies in (True, False):
        procs = this_host().spawn_procs({"gpus": 2})
        try:
            results = procs.spawn("scalers", Scaler).scale.call(torch.arange(3), dies).get()
            print("results", [each.tolist() for each in results.values()])
        except SupervisionError:
            print("a proc has died")
        procs.stop().get()
