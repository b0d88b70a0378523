# ctest: parallel
"""A restart restores a script's state. state_soak.py has more scripts, and real kills."""

from harness import main
from launching import SCRIPTS, plain


def generated_scripts_keep_their_bits_or_are_warned(case):
    assert "'same'" in plain(case, [SCRIPTS / "generated.py", 3, 7])


main(generated_scripts_keep_their_bits_or_are_warned)
