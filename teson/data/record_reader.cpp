#include "teson/data/record_reader.h"

#include <cstring>
#include <utility>

#include <nlohmann/json.hpp>

#include "teson/base/enum_name.h"
#include "teson/base/json.h"

namespace teson::data {

Result<bool> RecordReader::read(const Source& source, SourceKind kind, std::uint64_t first_line,
                                RecordPlace& place, const TakeDocument& take) {
  nlohmann::json request = {
      {"command", "read"}, {"kind", enum_name(kind)}, {"first_line", first_line}};
  if (!std::exchange(has_sent_options_, true)) {
    request["options"] = {
        {"assistant_only_loss", options_.assistant_only_loss},
        {"frozen_head", options_.frozen_head},
        {"refuses_losses", options_.refuses_losses},
        {"text_field", options_.json_field},
        {"ignore_fields", options_.ignore_fields},
        {"parse_special_tokens", options_.parse_special_tokens},
        {"record_bytes_max", options_.json_line_bytes_max},
        {"chat_format", options_.tokenizer_config.chat_format(tokenizer_, options_.date)}};
  }
  // A frame is a RecordPlace without its source, and then the document.
  const auto take_frame = [&](std::string_view frame) -> Result<void> {
    if (frame.size() < sizeof place) return fail(ErrorKind::failed, "a record has no place");
    const std::uint32_t index = place.source;
    std::memcpy(&place, frame.data(), sizeof place);
    place.source = index;
    return take(frame.substr(sizeof place));
  };
  TESON_TRY(const auto result, python_.call(request, source.path, take_frame));
  JsonFields fields(result);
  findings_.chat_template = fields.optional_text("chat_template");
  for (std::string& name : fields.texts("stop_tokens"))
    findings_.stop_tokens.insert(std::move(name));
  for (const auto& each : fields.list("notes")) {
    JsonFields note(each, fields, "notes.");
    findings_.add({note.text("text"), note.text("place"), note.whole<std::uint64_t>("count"),
                   note.flag("warning")});
  }
  TESON_TRY_VOID(fields.check());
  return fields.flag("has_text_field");
}

}  // namespace teson::data
