"""A few cases of architectures_soak.py, and the recipes that need no Python model."""

import architectures
import recipes
from support import main, says
from warm_python import warm_python


def a_hybrid_with_a_tower_and_a_model_without_a_causal_class_train_on_text(case):
    with warm_python(case.folder) as python:
        for kind, packed in (("qwen3_5", False), ("mistral3", True)):
            found = architectures.outcome(architectures.case_in(case, kind), kind, python)
            assert (found["result"], found["packed"]) == ("right", packed), found
        found = architectures.outcome(architectures.case_in(case, "cpmant"), "cpmant", python)
        assert found["result"] == "refused", found
        says(found["cause"], "CpmAntForCausalLM", "padding")


main(
    a_hybrid_with_a_tower_and_a_model_without_a_causal_class_train_on_text,
    recipes.the_built_in_model_takes_new_tokens_and_a_longer_context,
    recipes.without_packing_each_conversation_has_a_row,
    recipes.damaged_base_models_are_refused_at_once,
)
