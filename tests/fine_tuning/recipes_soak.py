"""The cases of recipes.py in which Python builds the model."""

import recipes
from support import main

main(
    recipes.transformers_models_take_new_tokens_and_yarn,
    recipes.lora_learns_new_tokens,
    recipes.lora_notices_one_changed_row_of_its_base,
    recipes.a_half_precision_export_is_the_base_model,
    recipes.an_export_keeps_towers_and_the_processor,
    recipes.an_adapter_fits_the_whole_multimodal_model,
    recipes.a_run_of_version_1_exports_text_only_and_says_so,
    recipes.weight_decay_spares_what_trainer_spares,
    recipes.padding_is_not_in_the_router_loss,
    recipes.an_unpacked_run_keeps_its_bits_through_a_kill_and_a_resume,
    recipes.a_classifiers_export_names_its_class,
)
