"""The recipes that need no Python model."""

import recipes
from support import main

main(
    recipes.the_built_in_model_takes_new_tokens_and_a_longer_context,
    recipes.without_packing_each_conversation_has_a_row,
    recipes.damaged_base_models_are_refused_at_once,
)
