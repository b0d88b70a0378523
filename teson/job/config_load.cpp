#include <algorithm>
#include <cstring>
#include <map>
#include <set>

#include <fmt/format.h>
#include <sys/stat.h>
#include <toml++/toml.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/console/nearest.h"
#include "teson/console/output.h"
#include "teson/console/terminal_text.h"
#include "teson/job/config_keys.h"
#include "teson/job/toml_guard.h"

namespace teson::job {
namespace {

constexpr std::size_t file_bytes_max = 1 << 20;
constexpr std::size_t dots_max = 1000;
constexpr std::size_t errors_max = 10;
constexpr std::size_t name_columns_max = 80;

/// Keys of earlier releases, which are accepted without effect, and what has taken their place.
constexpr std::pair<std::string_view, std::string_view> retired_keys[] = {
    {"train.evaluate_every", "checkpoints are evaluated, so set checkpoint.every instead"}};

struct Position {
  std::size_t line = 0, column = 0;
  auto operator<=>(const Position&) const = default;
};

Position position_of(const toml::source_region& source) {
  return {source.begin.line, source.begin.column};
}

/// A node as one of our values; unset with a description for what no key can hold.
ConfigValue value_of(const toml::node& node, ValueKind wanted, std::string& found) {
  if (const auto* flag = node.as_boolean()) return flag->get();
  if (const auto* text = node.as_string()) {
    if (wanted == ValueKind::list) return std::vector<std::string>{text->get()};
    return text->get();
  }
  if (const auto* number = node.as_integer()) {
    if (wanted == ValueKind::real) return static_cast<double>(number->get());
    return number->get();
  }
  if (const auto* number = node.as_floating_point()) return number->get();
  if (const auto* array = node.as_array()) {
    std::vector<std::string> list;
    for (const toml::node& entry : *array) {
      const auto* text = entry.as_string();
      if (text == nullptr) {
        found = "a list with something else than text in it";
        return {};
      }
      list.push_back(text->get());
    }
    return list;
  }
  found = node.is_table() ? "a table" : "a date or time";
  return {};
}

/// A whole number in decimal digits, of any size.
bool is_whole(std::string_view text) {
  if (text.starts_with('-') || text.starts_with('+')) text.remove_prefix(1);
  return !text.empty() && text.find_first_not_of("0123456789") == std::string_view::npos;
}

/// Collects what is wrong with a file and its overrides, and the values of what is right.
class Reader {
 public:
  explicit Reader(std::string name, bool cites_lines = true)
      : name_(std::move(name)), cites_lines_(cites_lines) {}

  void read(std::string_view text) {
    if (contains(text, '\0')) {
      problem({1, 1}, "expected a TOML file, found a binary one");
      return;
    }
    if (count_dots(text) > dots_max) {
      problem(
          {1, 1},
          fmt::format(
              "expected a TOML file of a job, found one with more than {} dots in keys and numbers",
              dots_max));
      return;
    }
    try {
      const toml::table root = toml::parse(text, std::string_view(name_));
      for (const auto& [key, node] : root)
        read_top(key, node);
    } catch (const toml::parse_error& error) {
      problem(position_of(error.source()), console::printable(error.description()));
    }
  }

  void override_with(const std::string& text) {
    const std::size_t equals = text.find('=');
    // A URL may hold credentials.
    const std::string shown = text.substr(0, contains(text, "://") ? equals : text.size());
    where_ = fmt::format("--set {}",
                         console::truncate_to_width(console::printable(shown), name_columns_max));
    if (equals == std::string::npos || equals == 0) {
      problem({}, "expected key=value");
      return;
    }
    const std::string name = text.substr(0, equals);
    const ConfigKey* key = find_key(name);
    if (key == nullptr) {
      unknown({}, name);
      return;
    }
    overrides_[name] = where_;
    if (name == "train.steps") config_.train.epochs.reset();
    set_from_text(*key, text.substr(equals + 1));
  }

  Result<Config> finish(const std::vector<std::string>& overrides = {}) {
    for (const std::string& each : overrides)
      override_with(each);
    if (problems_.empty()) check_rules_of_result();
    if (problems_.empty()) return config_;
    std::stable_sort(problems_.begin(), problems_.end(),
                     [](const auto& a, const auto& b) { return a.at < b.at; });
    std::string message;
    for (std::size_t i = 0; i < std::min(problems_.size(), errors_max); ++i) {
      message += (i == 0 ? "" : "\n") + problems_[i].text;
    }
    if (problems_.size() > errors_max) {
      message += fmt::format("\nand {} more", problems_.size() - errors_max);
    }
    return fail(ErrorKind::invalid, std::move(message));
  }

  const std::set<std::string>& warnings() const { return warnings_; }

 private:
  struct Problem {
    Position at;
    std::string text;
  };

  std::string place(Position at) const {
    if (!where_.empty()) return where_;
    if (at.line == 0 || !cites_lines_) return name_;
    return fmt::format("{}:{}:{}", name_, at.line, at.column);
  }

  void problem(Position at, std::string_view text) {
    // Overrides come after the file: they have no line of their own.
    const Position order = where_.empty() ? at : Position{SIZE_MAX, problems_.size()};
    problems_.push_back({order, fmt::format("{}: {}", place(at), text)});
  }

  void unknown(Position at, const std::string& name) {
    for (const auto& [key, successor] : retired_keys) {
      if (key != name) continue;
      warnings_.insert(fmt::format("{} has no effect any more; {}", key, successor));
      return;
    }
    const std::string near = console::nearest(name, key_names());
    const std::string shown =
        console::truncate_to_width(console::printable(name), name_columns_max);
    problem(at, fmt::format("unknown key {}; {}", shown,
                            near.empty() ? "`teson config --explain` lists all keys"
                                         : "the nearest known key is " + near));
  }

  void read_top(const toml::key& key, const toml::node& node) {
    const std::string name(key.str());
    const auto& tables = config_tables();
    const bool known = std::any_of(tables.begin(), tables.end(),
                                   [&](const ConfigTable& table) { return table.name == name; });
    const toml::table* table = node.as_table();
    if (!known && table != nullptr) {
      std::vector<std::string> names;
      for (const ConfigTable& each : tables)
        names.push_back(each.name);
      const std::string near = console::nearest(name, names);
      problem(position_of(key.source()),
              fmt::format("unknown table [{}]; {}",
                          console::truncate_to_width(console::printable(name), name_columns_max),
                          near.empty() ? "`teson config --explain` lists all tables"
                                       : fmt::format("the nearest known table is [{}]", near)));
    } else if (!known) {
      unknown(position_of(key.source()), name);
    } else if (table == nullptr) {
      problem(position_of(key.source()),
              fmt::format("{0}: expected a table [{0}], found a value", name));
    } else {
      for (const auto& [inner, value] : *table)
        read_key(name, inner, value);
    }
  }

  void read_key(const std::string& table, const toml::key& name, const toml::node& node) {
    const std::string full = table + "." + std::string(name.str());
    const ConfigKey* key = find_key(full);
    if (key == nullptr) {
      unknown(position_of(name.source()), full);
      return;
    }
    positions_[full] = position_of(node.source());
    set(*key, node, position_of(node.source()));
  }

  void set(const ConfigKey& key, const toml::node& node, Position at) {
    std::string found;
    const ConfigValue value = value_of(node, key.kind, found);
    set_value(key, value, found, at);
  }

  void set_value(const ConfigKey& key, const ConfigValue& value, std::string found, Position at) {
    if (found.empty() && check_value(key, value)) {
      key.write(config_, value);
      return;
    }
    if (found.empty()) found = found_text(value);
    std::string hint;
    if (const auto* text = std::get_if<std::string>(&value);
        text != nullptr && !key.choices.empty()) {
      const std::string near = console::nearest(*text, key.choices);
      if (!near.empty()) hint = fmt::format(" (did you mean \"{}\"?)", near);
    }
    problem(at,
            fmt::format("{}: expected {}, found {}{}", key.name, expected_of(key), found, hint));
  }

  /// A table of one value, named v.
  static std::optional<toml::table> parse_value(const std::string& text) {
    try {
      return toml::parse(std::string_view("v = " + text), std::string_view("--set"));
    } catch (const toml::parse_error&) {
      return std::nullopt;
    }
  }

  void set_from_text(const ConfigKey& key, const std::string& text) {
    const bool as_toml =
        key.kind != ValueKind::text || (!text.empty() && (text[0] == '"' || text[0] == '\''));
    const bool bare_entry = key.kind == ValueKind::list &&
                            (text.empty() || (text[0] != '[' && text[0] != '"' && text[0] != '\''));
    if (as_toml && !bare_entry && !contains(text, '\n') && count_dots(text) <= dots_max) {
      const auto parsed = parse_value(text);
      if (const auto* node = parsed ? parsed->get("v") : nullptr;
          node != nullptr && parsed->size() == 1)
        return set(key, *node, {});
      // Else it is said below, as the text that was found.
    }
    if (bare_entry) {
      set_value(key, std::vector<std::string>{text}, {}, {});
    } else if (key.kind == ValueKind::whole && is_whole(text)) {
      set_value(key, text, fmt::format("{}, which is out of range", console::printable(text)), {});
    } else {
      set_value(key, text, {}, {});
    }
  }

  void check_rules_of_result() {
    resolve(config_);
    const auto is_given = [&](const char* key) {
      return positions_.contains(key) || overrides_.contains(key);
    };
    if (is_given("checkpoint.every") && !is_given("checkpoint.interval"))
      config_.checkpoint.interval = "off";
    if (has_corpus(config_) && !is_given("batch.sequence_length") &&
        !is_given("batch.fit_conversations"))
      config_.batch.fit_conversations = true;
    // These two end at a rate of their own. Any other min_ratio is then known to be the user's.
    if (OptimizerSection& optimizer = config_.optimizer; !is_given("optimizer.min_ratio")) {
      if (optimizer.schedule == ScheduleKind::linear) optimizer.min_ratio = 0;
      if (optimizer.schedule == ScheduleKind::constant) optimizer.min_ratio = 1;
    }
    where_.clear();
    for (const ConfigProblem& broken : check_rules(config_)) {
      const std::string& blamed = blame(broken.keys);
      const auto at = positions_.find(blamed);
      if (const auto given = overrides_.find(blamed); given != overrides_.end())
        where_ = given->second;
      problem(at == positions_.end() ? Position{} : at->second, broken.text());
      where_.clear();
    }
  }

  /// What the user gave last is the first suspect: an override, then a line of the file.
  const std::string& blame(const std::vector<std::string>& keys) const {
    for (const std::string& key : keys) {
      if (overrides_.contains(key)) return key;
    }
    for (const std::string& key : keys) {
      if (positions_.contains(key)) return key;
    }
    return keys.front();
  }

  const std::string name_;
  const bool cites_lines_;
  std::string where_;  ///< the override being read; empty: the file
  Config config_;
  std::vector<Problem> problems_;
  std::set<std::string> warnings_;
  std::map<std::string, Position> positions_;     ///< of the keys in the file
  std::map<std::string, std::string> overrides_;  ///< by key: "--set key=value"
};

Result<Config> load(const std::filesystem::path& path, const std::vector<std::string>& overrides,
                    bool is_users) {
  struct stat info{};
  if (::stat(path.c_str(), &info) == 0 && !S_ISREG(info.st_mode) && !S_ISFIFO(info.st_mode)) {
    return fail(ErrorKind::invalid,
                fmt::format("{}: expected a TOML file, found {}", path.string(),
                            S_ISDIR(info.st_mode) ? "a folder" : "a device or socket"));
  }
  Reader reader(path.empty() ? "the configuration" : path.string());
  if (!path.empty()) {
    // A pipe is welcome here alone: whoever started us writes it.
    const auto read = is_users && S_ISFIFO(info.st_mode) ? read_pipe : read_file;
    TESON_TRY(const std::string text, read(path, file_bytes_max));
    reader.read(text);
  }
  auto config = reader.finish(overrides);
  for (const std::string& warning : reader.warnings())
    if (is_users) console::tell_message(warning, "warning");
  return config;
}

}  // namespace

Result<Config> parse_config(std::string_view text, std::string_view name,
                            const std::vector<std::string>& overrides) {
  Reader reader{std::string(name)};
  reader.read(text);
  return reader.finish(overrides);
}

Result<void> validate_config(const Config& config, std::string_view name) {
  Reader reader(std::string(name), /*cites_lines=*/false);
  reader.read(to_toml(config));
  TESON_TRY_VOID(reader.finish());
  return {};
}

Result<Config> load_config(const std::filesystem::path& path,
                           const std::vector<std::string>& overrides) {
  return load(path, overrides, /*is_users=*/false);
}

Result<Config> load_users_config(const std::filesystem::path& path,
                                 const std::vector<std::string>& overrides) {
  return load(path, overrides, /*is_users=*/true);
}

}  // namespace teson::job
