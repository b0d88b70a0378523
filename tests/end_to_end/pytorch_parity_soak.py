"""More seeds for pytorch_parity_test.py."""

from harness import main
from pytorch_parity_test import compare


def random_jobs_train_as_in_pytorch(case):
    for seed in range(4, 16):
        compare(case, seed)


if __name__ == "__main__":
    main(random_jobs_train_as_in_pytorch)
