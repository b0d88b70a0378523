"""`python -m teson …`, and `teson …` where the package is installed: the program."""

import os
import sys

import teson


def main():
    os.environ.setdefault("TESON_PYTHON", sys.executable)
    os.execv(teson.PROGRAM, [str(teson.PROGRAM), *sys.argv[1:]])


if __name__ == "__main__":
    main()
