#include <charconv>
#include <cmath>
#include <ctime>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/enum_value.h"
#include "teson/base/json.h"
#include "teson/job/event_fields.h"
#include "teson/job/records.h"
#include "teson/job/reports.h"

namespace teson::job {
namespace {

using Json = nlohmann::ordered_json;

constexpr std::size_t lanes_max = 1 << 16;
constexpr std::size_t cause_bytes_max = 16 << 10;

/// Nanoseconds since 1970 of a text that iso_time wrote; whole milliseconds.
std::optional<std::int64_t> parse_iso_time(const std::string& text) {
  std::tm parts{};
  int millis = -1;
  const char* const fraction = ::strptime(text.c_str(), "%Y-%m-%dT%H:%M:%S.", &parts);
  const char* const end = text.data() + text.size();
  if (fraction != nullptr && end - fraction == 4) std::from_chars(fraction, end - 1, millis);
  if (millis < 0 || text.back() != 'Z') return std::nullopt;
  return (std::int64_t{timegm(&parts)} * 1000 + millis) * 1'000'000;
}

template <typename T>
void put(Json& json, const char* name, const std::optional<T>& value) {
  if (!value) return;
  if constexpr (std::is_floating_point_v<T>) {
    json[name] = finite_or_null(*value);
  } else {
    json[name] = *value;
  }
}

LaneEntry read_lane(const nlohmann::json& json, JsonFields& line) {
  JsonFields fields(json, line, "lanes.");
  LaneEntry lane;
  lane.lane = fields.whole<int>("lane");
  lane.replica = fields.whole<int>("replica");
  lane.samples = fields.whole<std::int64_t>("samples");
  lane.sample_hash = fields.hash("sample_hash");
  return lane;
}

}  // namespace

std::string_view to_string(EventKind kind) {
  return enum_name(kind);
}

std::string_view to_string(EndKind kind) {
  return enum_name(kind);
}

std::string iso_time(std::int64_t wall_ns) {
  std::int64_t millis = wall_ns / 1'000'000;
  if (wall_ns % 1'000'000 < 0) --millis;
  std::int64_t seconds = millis / 1000, rest = millis % 1000;
  if (rest < 0) {
    --seconds;
    rest += 1000;
  }
  const std::time_t time = seconds;
  std::tm parts{};
  gmtime_r(&time, &parts);
  return fmt::format("{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z", parts.tm_year + 1900,
                     parts.tm_mon + 1, parts.tm_mday, parts.tm_hour, parts.tm_min, parts.tm_sec,
                     rest);
}

std::string to_json(const StepRecord& record) {
  Json json = {{"step", record.step}, {"loss", finite_or_null(record.loss)}};
  if (record.skipped && !std::isfinite(record.loss)) json["non_finite"] = true;
  json["tokens"] = record.tokens;
  json["tokens_per_s"] = finite_or_null(record.tokens_per_s);
  json["learning_rate"] = finite_or_null(record.learning_rate);
  json["gradient_norm"] = finite_or_null(record.gradient_norm);
  json["seconds"] = finite_or_null(record.seconds);
  json["replicas"] = record.replicas;
  json["epoch"] = record.epoch;
  json["skipped"] = record.skipped;
  if (record.is_empty) json["empty"] = true;
  if (record.waiting_seconds > 0) json["waiting_seconds"] = record.waiting_seconds;
  if (record.batch > 0 && record.batch != record.step) json["batch"] = record.batch;
  for (const StepMetric& metric : step_metrics) {
    if (metric.is_optional && metric.is_in(record))
      json[metric.name] = finite_or_null(record.*metric.field);
  }
  if (record.gradient_digest != 0)
    json["gradient_digest"] = fmt::format("{:016x}", record.gradient_digest);
  if (record.wall_ns != 0) json["time"] = iso_time(record.wall_ns);
  return dump_json(json);
}

std::string to_json(const EventRecord& record) {
  Json json = {{"kind", to_string(record.kind)},
               {"time", iso_time(record.wall_ns)},
               {"monotonic_ns", record.at.time_since_epoch().count()}};
  if (!record.host.empty()) json["host"] = record.host;
  put(json, "replica", record.replica);
  put(json, "step", record.step);
  put(json, "epoch", record.epoch);
  if (!record.cause.empty()) json["cause"] = record.cause.substr(0, cause_bytes_max);
  put(json, "detect_ms", record.detect_ms);
  put(json, "fence_ms", record.fence_ms);
  put(json, "reconfigure_ms", record.reconfigure_ms);
  put(json, "commit_ms", record.commit_ms);
  put(json, "rejoin_ms", record.rejoin_ms);
  put(json, "loss", record.loss);
  put(json, "audit_ms", record.audit_ms);
  put(json, "stall_ms", record.stall_ms);
  put(json, "newest_step", record.newest_step);
  if (record.failure_kind) json["failure_kind"] = enum_name(*record.failure_kind);
  put(json, "rank", record.rank);
  if (record.topic) json["topic"] = enum_name(*record.topic);
  if (record.is_snapshot) json["snapshot"] = true;
  if (record.is_planned) json["planned"] = true;
  for (const auto& [name, time] : record.phases)
    json["phases_ms"][name] = to_ms(time);
  return dump_json(json);
}

std::string to_json(const LedgerLine& line) {
  Json lanes = Json::array();
  for (const LaneEntry& lane : line.lanes) {
    lanes.push_back({{"lane", lane.lane},
                     {"replica", lane.replica},
                     {"samples", lane.samples},
                     {"sample_hash", fmt::format("{:016x}", lane.sample_hash)}});
  }
  const Json json = {{"step", line.step}, {"epoch", line.epoch}, {"lanes", std::move(lanes)}};
  return dump_json(json);
}

Result<StepRecord> parse_step_record(std::string_view line) {
  TESON_TRY(const nlohmann::json json, parse_json(line));
  JsonFields fields(json);
  StepRecord record;
  record.step = fields.whole<std::int64_t>("step");
  for (const StepMetric& metric : step_metrics) {
    if (!metric.is_optional || fields.is_set(metric.name))
      record.*metric.field = fields.real(metric.name);
  }
  record.tokens = fields.whole<std::int64_t>("tokens");
  record.seconds = fields.real("seconds");
  record.replicas = fields.whole<int>("replicas");
  record.epoch = fields.whole<std::uint64_t>("epoch");
  record.skipped = fields.flag("skipped");
  record.is_empty = fields.is_set("empty") && fields.flag("empty");
  if (fields.is_set("waiting_seconds")) record.waiting_seconds = fields.real("waiting_seconds");
  record.batch = fields.optional_whole<std::int64_t>("batch").value_or(0);
  if (fields.is_set("gradient_digest")) record.gradient_digest = fields.hash("gradient_digest");
  record.wall_ns = parse_iso_time(fields.optional_text("time")).value_or(0);
  TESON_TRY_VOID(fields.check());
  return record;
}

Result<EventRecord> parse_event_record(std::string_view line) {
  TESON_TRY(const nlohmann::json json, parse_json(line));
  JsonFields fields(json);
  EventRecord record;
  const auto kind = enum_value<EventKind>(fields.text("kind"));
  if (!kind) fields.wrong("kind", "the name of an event");
  record.kind = kind.value_or(EventKind::warning);
  const auto time = parse_iso_time(fields.text("time"));
  if (!time) fields.wrong("time", "\"YYYY-MM-DDTHH:MM:SS.mmmZ\"");
  record.wall_ns = time.value_or(0);
  record.at = Instant(Duration(fields.whole<std::int64_t>("monotonic_ns")));
  record.host = fields.optional_text("host");
  record.replica = fields.optional_whole<int>("replica");
  record.step = fields.optional_whole<std::int64_t>("step");
  record.epoch = fields.optional_whole<std::uint64_t>("epoch");
  record.cause = fields.optional_text("cause");
  record.detect_ms = fields.optional_real("detect_ms");
  record.fence_ms = fields.optional_real("fence_ms");
  record.reconfigure_ms = fields.optional_real("reconfigure_ms");
  record.commit_ms = fields.optional_real("commit_ms");
  record.rejoin_ms = fields.optional_real("rejoin_ms");
  record.loss = fields.optional_real("loss");
  record.audit_ms = fields.optional_real("audit_ms");
  record.stall_ms = fields.optional_real("stall_ms");
  record.newest_step = fields.optional_whole<std::int64_t>("newest_step");
  // A later release may know more kinds and topics.
  record.failure_kind = enum_value<FailureKind>(fields.optional_text("failure_kind"));
  record.rank = fields.optional_whole<int>("rank");
  record.topic = enum_value<Topic>(fields.optional_text("topic"));
  record.is_snapshot = fields.flag("snapshot");
  record.is_planned = fields.flag("planned");
  TESON_TRY_VOID(fields.check());
  return record;
}

Result<LedgerLine> parse_ledger_line(std::string_view line) {
  TESON_TRY(const nlohmann::json json, parse_json(line));
  JsonFields fields(json);
  LedgerLine read;
  read.step = fields.whole<std::int64_t>("step");
  read.epoch = fields.whole<std::uint64_t>("epoch");
  for (const nlohmann::json& lane : fields.list("lanes", lanes_max))
    read.lanes.push_back(read_lane(lane, fields));
  TESON_TRY_VOID(fields.check());
  return read;
}

}  // namespace teson::job
