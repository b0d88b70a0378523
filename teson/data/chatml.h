#pragma once

#include <array>
#include <string_view>

namespace teson::data {

/// The tokens of ChatML that begin and end a turn. A tokenizer that learns conversations has them.
inline constexpr std::array<std::string_view, 2> turn_names = {"<|im_start|>", "<|im_end|>"};

/// The chat template of a model that holds none, such as one that was trained with data.version 1.
/// There, each conversation followed the end of another document.
inline constexpr const char* chatml_template =
    R"({{- eos_token }}
{%- for message in messages %}
{{- '<|im_start|>' + message.role + '\n' + message.content | trim + '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
{{- '<|im_start|>assistant\n' }}
{%- endif %})";

}  // namespace teson::data
