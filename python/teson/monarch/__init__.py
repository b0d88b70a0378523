"""Lets Monarch's programs and libraries run unchanged: docs/guides/from_monarch.md.

The folder `site` holds a package named `monarch`. That package shadows nothing until
`teson run --monarch`, or the user, puts the folder on PYTHONPATH.
"""
