#include "teson/data/json_lines.h"

#include <algorithm>
#include <array>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/utf8.h"
#include "teson/data/conversation.h"
#include "teson/data/json_depth.h"
#include "teson/data/source_format.h"
#include "teson/data/text_reader.h"

namespace teson::data {
namespace {

using Json = nlohmann::json;

constexpr std::array<std::string_view, 4> roles = {"system", "user", "assistant", "tool"};
// They say what to learn, so training/prepare/forms.py warns of them even beside a text.
constexpr std::array<std::string_view, 8> target_fields = {
    "input_ids",       "labels", "loss_mask", "completion_mask",
    "assistant_masks", "chosen", "rejected",  "kto_tag"};

std::string names_of(const Json& object) {
  constexpr std::size_t names_max = 8;
  std::string names;
  std::size_t count = 0;
  for (const auto& [name, value] : object.items()) {
    if (++count > names_max) return names + ", …";
    names += (names.empty() ? "'" : ", '") + shorten(name, 40) + "'";
  }
  return names.empty() ? "none" : names;
}

Result<std::string> conversation_of(const Json& messages) {
  std::string conversation;
  for (const Json& message : messages) {
    const auto text_of = [&](const char* name) -> Result<std::string> {
      if (message.is_object() && message.contains(name) && message[name].is_string())
        return message[name].get<std::string>();
      return fail(ErrorKind::invalid,
                  fmt::format("expected messages with texts 'role' and 'content', found {}",
                              shorten(message.dump(), 80)));
    };
    TESON_TRY(const std::string role, text_of("role"));
    TESON_TRY(const std::string content, text_of("content"));
    if (!contains(roles, role)) {
      return fail(ErrorKind::invalid,
                  fmt::format("expected the role of a message to be one of {}, found '{}'",
                              fmt::join(roles, ", "), shorten(role, 40)));
    }
    add_turn(conversation, role, content);
  }
  return conversation;
}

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
                                                     const std::string& field, int version) {
  if (is_too_deep(line)) return too_deep();
  Json record = Json::parse(line, nullptr, false);
  const auto member = record.find(field);
  if (member == record.end() || !member->is_string()) return std::nullopt;
  for (const auto& [name, value] : record.items()) {
    const bool changes_meaning = (is_usual_field(field) && is_conversation_field(name)) ||
                                 (version >= 3 && contains(target_fields, name));
    if (changes_meaning && !value.is_null()) return std::nullopt;
  }
  auto& text = member->get_ref<std::string&>();
  if (begins_like_messages(text)) return std::nullopt;
  return std::move(text);
}

Result<std::string> document_of_json_line(std::string_view line, const std::string& field) {
  Json value;
  try {
    value = Json::parse(line);
  } catch (const Json::exception& exception) {
    return fail(ErrorKind::invalid,
                fmt::format("expected a JSON object, found: {}", shorten(exception.what())));
  }
  if (!value.is_object()) {
    return fail(ErrorKind::invalid,
                fmt::format("expected a JSON object, found {}", value.type_name()));
  }
  const auto member = value.find(field);
  if (member == value.end()) {
    return fail(ErrorKind::invalid, fmt::format("expected a member '{}', found {}; name the member "
                                                "that holds the text (data.text_field)",
                                                field, names_of(value)));
  }
  if (member->is_array()) return is_too_deep(line) ? too_deep() : conversation_of(*member);
  if (!member->is_string()) {
    return fail(ErrorKind::invalid,
                fmt::format("expected member '{}' to be a text or a list of messages, found {}",
                            field, member->type_name()));
  }
  return std::move(member->get_ref<std::string&>());
}

}  // namespace teson::data
