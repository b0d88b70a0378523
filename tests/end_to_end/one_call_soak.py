"""What one_call_test.py has no time for."""

from harness import main
from one_call_test import HERE, needs_transformers, succeeds


def no_architecture_that_takes_positions_leaks_between_documents(case):
    needs_transformers()
    succeeds(case, HERE / "task_checks.py", "architectures")


if __name__ == "__main__":
    main(no_architecture_that_takes_positions_leaks_between_documents)
