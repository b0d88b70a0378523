"""Fails unless every operator named on standard input has a CUDA kernel. It needs no GPU."""

import sys

import torch


def has_kernel(name: str, key: str) -> bool:
    return bool(torch._C._dispatch_has_kernel_for_dispatch_key(name, key))


def runs_on_cuda(name: str) -> bool:
    if not torch._C._dispatch_has_kernel(name):
        return False
    if has_kernel(name, "CUDA"):
        return True
    # A generated out= variant is composite even if the operator that it calls is CPU-only.
    functional = name.partition(".")[0]
    if (
        torch._C._dispatch_has_kernel(functional)
        and has_kernel(functional, "CPU")
        and not has_kernel(functional, "CUDA")
        and not has_kernel(functional, "CompositeExplicitAutograd")
    ):
        return False
    return has_kernel(name, "CompositeExplicitAutograd") or has_kernel(
        name, "CompositeExplicitAutogradNonFunctional"
    )


def main() -> None:
    names = sorted(set(sys.stdin.read().split()))
    if not names:
        sys.exit("check-cuda: expected operator names such as aten::mm.out, found none")
    missing = [name for name in names if not runs_on_cuda(name)]
    if missing:
        sys.exit(
            f"check-cuda: torch {torch.__version__} has no CUDA kernel for {', '.join(missing)}"
        )
    print(f"check-cuda: all {len(names)} operators have a CUDA or composite kernel")


if __name__ == "__main__":
    main()
