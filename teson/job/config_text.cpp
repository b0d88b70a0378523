#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/enum_name.h"
#include "teson/base/hash.h"
#include "teson/console/nearest.h"
#include "teson/job/config_keys.h"
#include "teson/job/public_config.h"
#include "teson/job/recompute.h"

namespace teson::job {
namespace {

std::string default_text(const ConfigKey& key) {
  if (!key.default_note.empty()) return key.default_note;
  return toml_value(key.read(Config{}));
}

std::string with_capital(std::string text) {
  if (!text.empty() && text[0] >= 'a' && text[0] <= 'z')
    text[0] = static_cast<char>(text[0] - 'a' + 'A');
  return text;
}

constexpr std::string_view page_header = R"(# Configuration

A job is one TOML file, and every key has a default.

    teson init my.toml                            # writes a commented starting point
    teson config my.toml                          # checks the file, prints it with all defaults
    teson train my.toml --set train.steps=2       # overrides one key
    teson config --explain train.steps            # explains a key, a table, or everything

A run resumes only with the same values of the keys marked *identity*. Keys marked *rewind* change
with `--accept-changes`, a [rewind](../guides/checkpoints.md#after-a-loss-spike) or a
[branch](../guides/checkpoints.md#branch-a-run). All others may change at any restart.

`teson config --markdown` prints this page. `--explain` also gives the limits of texts and lists, and
the keys that Tesón records in a run's `config.toml`.
)";

/// What a resume may do with the key.
std::string resume_text(const ConfigKey& key) {
  if (key.amendable) return "Changes in a run only with --accept-changes or --rewind";
  if (key.scope == KeyScope::identity) return "Identity: a run goes on only with the same value";
  return "May change when a run is resumed";
}

std::string explain_key(const ConfigKey& key) {
  return fmt::format("  {}  (default: {})\n      {}\n      {}.\n      {}.\n", key.name,
                     default_text(key), key.explanation, with_capital(expected_of(key)),
                     resume_text(key));
}

std::string markdown(std::string text) {
  std::string out;
  for (const char c : text) {
    if (c == '|') out += '\\';
    out += c;
  }
  return out;
}

/// Whether Tesón sets the key itself, so that the manual leaves it out.
bool is_internal(const ConfigKey& key) {
  return key.table() == "script" || key.explanation.starts_with("Recorded by");
}

/// A shorter expected_of, for the manual's tables.
std::string allowed_values(const ConfigKey& key) {
  if (!key.choices.empty()) return expected_of(key);
  if (key.kind == ValueKind::text) return "text";
  if (key.kind == ValueKind::list) return "list of texts";
  if (key.kind != ValueKind::whole) return expected_of(key);
  return fmt::format("integer, {} to {}", key.limits.whole_low, key.limits.whole_high);
}

std::string table_row(const ConfigKey& key) {
  const bool noted = !key.default_note.empty();
  return fmt::format("| `{}` | {} | {} | {}{} |\n", key.name,
                     noted ? key.default_note : "`" + default_text(key) + "`",
                     markdown(allowed_values(key)), markdown(key.explanation),
                     key.amendable                     ? " *rewind*"
                     : key.scope == KeyScope::identity ? " *identity*"
                                                       : "");
}

}  // namespace

std::string_view to_string(Mode mode) {
  return enum_name(mode);
}
std::string_view to_string(Compute compute) {
  return compute == Compute::fp32 ? "fp32" : compute == Compute::bf16 ? "bf16" : "auto";
}
std::string_view to_string(DeviceKind kind) {
  return kind == DeviceKind::automatic ? "auto" : kind == DeviceKind::cpu ? "cpu" : "cuda";
}
std::string_view to_string(EngineKind kind) {
  return enum_name(kind);
}
std::string_view to_string(Recompute recompute) {
  return is_partial(recompute) ? "partial" : enum_name(recompute);
}
std::string_view to_string(Route route) {
  return route == Route::automatic ? "auto" : enum_name(route);
}
std::string_view to_string(ScheduleKind kind) {
  return enum_name(kind);
}
std::string_view to_string(Method method) {
  return enum_name(method);
}
std::string_view to_string(Share share) {
  return enum_name(share);
}

Result<std::string> explain_config(std::string_view wanted) {
  std::string text;
  std::vector<std::string> names = key_names();
  for (const ConfigTable& table : config_tables()) {
    names.push_back(table.name);
    std::string part;
    for (const ConfigKey& key : config_keys()) {
      const bool shown = wanted.empty() || wanted == key.name || wanted == table.name;
      if (shown && key.table() == table.name) part += explain_key(key);
    }
    if (part.empty()) continue;
    text += fmt::format("{}[{}]  {}\n{}", text.empty() ? "" : "\n", table.name, table.explanation,
                        part);
  }
  if (!text.empty()) return text;
  const std::string near = console::nearest(wanted, names);
  return fail(ErrorKind::invalid, fmt::format("there is no key or table '{}'{}", wanted,
                                              near.empty() ? "; without a name, all are explained"
                                                           : "; the nearest is " + near));
}

std::string configuration_page() {
  std::string text(page_header);
  for (const ConfigTable& table : config_tables()) {
    std::string rows;
    for (const ConfigKey& key : config_keys()) {
      if (key.table() == table.name && !is_internal(key)) rows += table_row(key);
    }
    if (rows.empty()) continue;
    text += fmt::format(
        "\n## [{}]\n\n{}\n\n| key | default | allowed | meaning |\n|---|---|---|---|\n{}",
        table.name, table.explanation, rows);
  }
  return text;
}

std::string to_toml(const Config& config) {
  std::string text;
  for (const ConfigTable& table : config_tables()) {
    text += fmt::format("{}[{}]\n", text.empty() ? "" : "\n", table.name);
    for (const ConfigKey& key : config_keys()) {
      if (key.table() != table.name) continue;
      const ConfigValue value = key.read(config);
      if (std::holds_alternative<std::monostate>(value)) continue;
      text += fmt::format("{} = {}\n", key.name.substr(table.name.size() + 1), toml_value(value));
    }
  }
  return text;
}

std::string python_settings(const Config& config) {
  nlohmann::json settings = {{"run_dir", run_dir(config).string()},
                             {"model_dir", model_dir(config).string()},
                             {"base_model_dir", base_model_dir(config).string()}};
  for (const ConfigKey& key : config_keys()) {
    nlohmann::json& setting = settings[key.name];
    std::visit(
        [&]<typename Value>(const Value& value) {
          if constexpr (!std::is_same_v<Value, std::monostate>) setting = value;
        },
        key.read(config));
  }
  return settings.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

std::vector<ConfigDifference> config_difference(const Config& a, const Config& b) {
  // One of the two may come from a manifest. If neither does, a message shows the arguments.
  const bool has_same_arguments =
      public_config(a).script.command == public_config(b).script.command;
  Config left = a, right = b;
  if (has_same_arguments) left.script.command = right.script.command;
  resolve(left);
  resolve(right);
  std::vector<ConfigDifference> differences;
  for (const ConfigKey& key : config_keys()) {
    if (key.scope != KeyScope::identity) continue;
    const std::string was = toml_value(key.read(left));
    const std::string is = toml_value(key.read(right));
    if (was != is) differences.push_back({key.name, was, is});
  }
  return differences;
}

bool steps_move_the_rate(const Config& config) {
  const OptimizerSection& optimizer = config.optimizer;
  if (optimizer.cooldown_steps > 0 || optimizer.schedule == ScheduleKind::linear) return true;
  if (optimizer.schedule == ScheduleKind::constant) return false;
  return (optimizer.schedule == ScheduleKind::cosine) == (optimizer.decay_steps == 0);
}

std::uint64_t plan_hash(const Config& config) {
  Config resolved = config;
  resolve(resolved);
  std::string text;
  for (const ConfigKey& key : config_keys()) {
    if (key.scope == KeyScope::free) continue;
    text += fmt::format("{}={}\n", key.name, toml_value(key.read(resolved)));
  }
  return hash64(text);
}

}  // namespace teson::job
