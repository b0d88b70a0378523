"""Helpers that are defined in the test files of end_to_end/, which stay as they are."""

from plan_test import plan, sent_by_a_worker
from python_test import MODELS, model
from report_soak import look_at

__all__ = ["MODELS", "look_at", "model", "plan", "sent_by_a_worker"]
