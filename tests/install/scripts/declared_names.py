"""Prints each name that Tesón declares, and that an installed library lacks."""

import importlib.util

from teson.common.dependency import Dependency
from teson.launch import compat
from teson.torchrun import patches

# These groups name the modules of several releases, of which each has only some.
ALTERNATIVES = (patches.TITAN, patches.TORCHFT_STORES, patches.OLD_NCCL_RECORDER)

for table in (compat, patches):
    for value in vars(table).values():
        for group in value if type(value) is tuple else [value]:
            if not isinstance(group, Dependency) or group in ALTERNATIVES:
                continue
            for owner, names in group.names.items():
                if importlib.util.find_spec(owner.partition(":")[0].partition(".")[0]):
                    part = group._replace(names={owner: names})
                    try:
                        part.check()
                    except Exception as error:
                        print("missing:", error)
                    print("checked:", group.package)
                    if name := part.first_missing():
                        print("missing:", name)
