"""Adapters for other libraries, one module each. Only this package patches a library."""

from typing import TYPE_CHECKING, Any

# A mixin's real base is the script's trainer class, which the type checker cannot know.
MixinBase: Any = Any if TYPE_CHECKING else object
