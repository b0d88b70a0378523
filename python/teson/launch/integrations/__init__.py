"""Adapts other libraries to `teson launch`, with one module for each library."""

from typing import TYPE_CHECKING, Any

# A mixin's real base is the script's trainer class, which the type checker cannot know.
MixinBase: Any = Any if TYPE_CHECKING else object
