#include "teson/controller/session/unseen_data.h"

#include <filesystem>
#include <system_error>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <glob.h>
#include <unistd.h>

#include "teson/base/file_exists.h"
#include "teson/base/url.h"
#include "teson/job/corpus_parts.h"

namespace teson::controller {
namespace {

// A source may be a pattern, or the prefix of Megatron's two files.
bool is_source_visible(const std::string& name) {
  std::error_code code;
  if (name.starts_with("builtin:") || is_url(name) || file_exists(name + ".bin")) return true;
  if (std::filesystem::is_directory(name, code))
    return !std::filesystem::is_empty(name, code) && !code;
  if (file_exists(name)) return true;
  glob_t found{};
  const bool matches = ::glob(name.c_str(), GLOB_NOSORT, nullptr, &found) == 0;
  ::globfree(&found);
  return matches;
}

bool exists_or_can_be_made(std::filesystem::path folder) {
  std::error_code code;
  if (file_exists(folder)) return true;
  folder = std::filesystem::absolute(folder, code);
  while (!file_exists(folder) && folder.has_relative_path())
    folder = folder.parent_path();
  return ::access(folder.c_str(), W_OK) == 0;
}

}  // namespace

std::optional<std::string> unseen_data(const job::Config& config) {
  const auto& data = config.data;
  std::vector<std::pair<std::string, const char*>> sources;
  for (const auto& part : job::corpus_parts(data).value_or(std::vector<job::CorpusPart>()))
    sources.emplace_back(part.name, "data.corpus");
  for (const std::string& name : data.validation)
    sources.emplace_back(name, "data.validation");
  if (!data.tokenizer.empty() && data.tokenizer_revision.empty())
    sources.emplace_back(data.tokenizer, "data.tokenizer");
  for (const auto& [name, key] : sources) {
    if (!is_source_visible(name)) return fmt::format("'{}' ({})", name, key);
  }
  if (data.prepared.empty() || exists_or_can_be_made(data.prepared)) return std::nullopt;
  return fmt::format("'{}' (data.prepared)", data.prepared);
}

}  // namespace teson::controller
