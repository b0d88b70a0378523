#include "teson/data/json_lines.h"

#include <algorithm>
#include <array>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/utf8.h"
#include "teson/data/json_depth.h"
#include "teson/data/source_format.h"
#include "teson/data/text_reader.h"

namespace teson::data {
namespace {

using Json = nlohmann::json;

// They say what to learn, so training/prepare/forms.py warns of them even beside a text.
constexpr std::array<std::string_view, 8> target_fields = {
    "input_ids",       "labels", "loss_mask", "completion_mask",
    "assistant_masks", "chosen", "rejected",  "kto_tag"};

Failure too_deep() {
  return fail(ErrorKind::invalid,
              fmt::format("nested deeper than the limit of {} levels; flatten or remove the record",
                          json_depth_max));
}

// Whether a string may hold a list of messages as JSON.
bool begins_like_messages(std::string_view text) {
  text = strip(text);
  if (!text.starts_with('[')) return false;
  text = strip(text.substr(1));
  return text.starts_with('{') && (contains(text, "role") || contains(text, "from"));
}

}  // namespace

Result<std::optional<std::string>> text_of_json_line(std::string_view line,
                                                     const std::string& field) {
  if (is_too_deep(line)) return too_deep();
  Json record = Json::parse(line, nullptr, false);
  const auto member = record.find(field);
  if (member == record.end() || !member->is_string()) return std::nullopt;
  for (const auto& [name, value] : record.items()) {
    const bool changes_meaning =
        (is_usual_field(field) && is_conversation_field(name)) || contains(target_fields, name);
    if (changes_meaning && !value.is_null()) return std::nullopt;
  }
  auto& text = member->get_ref<std::string&>();
  if (begins_like_messages(text)) return std::nullopt;
  return std::move(text);
}

}  // namespace teson::data
