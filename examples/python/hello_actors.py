from teson.actor import Actor, current_rank, endpoint, this_host


class Counter(Actor):
    def __init__(self, start: int) -> None:
        self.value = start + current_rank().rank

    @endpoint
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


if __name__ == "__main__":
    procs = this_host().spawn_procs(per_host={"gpus": 4})
    counters = procs.spawn("counters", Counter, 10)
    counters.slice(gpus=slice(0, 2)).add.broadcast(100)
    print(counters.add.call(0).get().values())  # [110, 111, 12, 13]
