# ctest: parallel
"""Chat data: what the assistant says is learned, and nothing else, with the same bits on any mesh."""

import json
import math
import subprocess

from harness import TESON, main

SETS = ["data.corpus=chat.jsonl", "data.text_field=messages", "data.vocabulary=300", "optimizer.warmup_steps=5", "train.steps=60"]


def write_conversations(folder):
    with open(folder / "chat.jsonl", "w") as file:
        for i in range(400):
            question = f"{i * i % 89} and {i % 17}?"
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": "Good day!"}]
            file.write(json.dumps({"messages": messages}) + "\n")


def answers_are_learned_with_the_same_bits_on_any_mesh(case):
    write_conversations(case.folder)
    runs = {
        "one": case.train("one", sets=SETS + ["cluster.replicas=1"]),
        "three": case.train("three", sets=SETS + ["cluster.replicas=3"], inject=["kill:replica=1,step=20"]),
        "shards": case.train("shards", sets=SETS + ["cluster.shards=2"]),
    }
    sha256 = {name: run.summary()["weights_sha256"] for name, run in runs.items()}
    assert len(set(sha256.values())) == 1, sha256
    losses = [line["loss"] for line in runs["one"].lines("metrics.jsonl")]
    # The questions cannot be known, so with them the loss would stay above 1.
    assert abs(losses[0] - math.log(300)) < 0.2 and losses[-1] < 0.2, losses
    graph = case.train("graph", sets=SETS + ["train.engine=graph"]).lines("metrics.jsonl")
    assert abs(graph[0]["loss"] - losses[0]) < 1e-4 and graph[-1]["loss"] < 0.2, graph[-1]

    command = [TESON, "generate", runs["one"].folder, "--chat", "1 and 2?", "--temperature", "0"]
    answer = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert answer == "Good day!\n", answer


if __name__ == "__main__":
    main(answers_are_learned_with_the_same_bits_on_any_mesh)
