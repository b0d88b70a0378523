"""Names a function that the script has made during training, such as a hook, by its code.

No code is stored or compiled. The receiver finds the same code in its own script.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from types import CodeType, FunctionType

from teson.common.own_code import is_user_file
from teson.launch.runtime.call_site import caller

from ..values import digest


def is_plain(function: FunctionType) -> bool:
    """Whether the script's code, its globals and its defaults are all that the function has."""
    has_more = function.__closure__ or function.__kwdefaults__ or vars(function)
    return is_user_file(function.__code__.co_filename) and not has_more


def key_of(code: CodeType) -> int:
    """The key leaves out line numbers, so that an edit elsewhere does not change it."""
    constants = [key_of(x) if type(x) is CodeType else repr(x) for x in code.co_consts]
    return digest([code.co_name, code.co_code, code.co_names, code.co_varnames, constants])


def find_code(key: int, objects: Iterable[object]) -> CodeType:
    """Searches the running code, and the functions among `objects`. Raises KeyError."""
    codes = [frame.f_code for frame, _ in traceback.walk_stack(caller())]
    codes += (each.__code__ for each in objects if type(each) is FunctionType)
    codes = [each for each in codes if is_user_file(each.co_filename)]
    for code in codes:
        if not code.co_freevars and key_of(code) == key:
            return code
        codes += (each for each in code.co_consts if type(each) is CodeType)
    raise KeyError(key)
