"""Tells a program that imported `monarch.config` what to use instead."""

from teson.actor import unsupported


def __getattr__(name: str) -> None:
    unsupported.refuse(unsupported.SETTINGS, name)
