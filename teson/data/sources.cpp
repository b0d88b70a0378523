#include <algorithm>
#include <array>
#include <cerrno>
#include <set>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <glob.h>
#include <sys/stat.h>

#include "teson/base/append.h"
#include "teson/base/contains.h"
#include "teson/base/file_exists.h"
#include "teson/data/builtin.h"
#include "teson/data/corpus.h"
#include "teson/data/dataset_folder.h"
#include "teson/data/megatron_index.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

constexpr std::array<std::string_view, 5> extensions = {".txt", ".text", ".md", ".jsonl",
                                                        ".ndjson"};

/// Without .gz or .zst behind it.
fs::path unpacked_name(fs::path path) {
  return path.extension() == ".gz" || path.extension() == ".zst" ? path.replace_extension() : path;
}

bool has_text_extension(const fs::path& path) {
  const std::string extension = unpacked_name(path).extension().string();
  return contains(extensions, extension);
}

// A dangling link that is named like a shard is not stray: a part of the data set is missing.
bool is_stray_link(const fs::directory_entry& entry) {
  std::error_code code;
  const fs::path extension = unpacked_name(entry.path()).extension();
  return !entry.exists(code) && extension != ".parquet" && extension != ".arrow" &&
         extension != ".json";
}

bool is_hidden(const fs::path& path) {
  return path.filename().string().starts_with('.');
}

Result<struct stat> stat_of(const fs::path& path) {
  struct stat info{};
  if (::stat(path.c_str(), &info) == 0) return info;
  if (errno == ENOENT || errno == ENOTDIR) {
    return fail(ErrorKind::invalid, fmt::format("corpus '{}' does not exist", path.string()));
  }
  return fail_errno("corpus", path, errno);
}

Source source_of(const fs::path& path, const struct stat& info) {
  return {.path = path.string(),
          .bytes = static_cast<std::uint64_t>(info.st_size),
          .modified_ns = info.st_mtim.tv_sec * 1'000'000'000 + info.st_mtim.tv_nsec};
}

struct Listing {
  const CorpusOptions& options;
  bool validation;
  SkippedFiles& skipped;
};

Result<std::vector<Source>> list_folder(const fs::path& folder, const Listing& listing) {
  SkippedFiles& skipped = listing.skipped;
  std::vector<fs::path> paths;
  std::error_code code;
  fs::recursive_directory_iterator at(folder, code);
  for (; !code && at != fs::recursive_directory_iterator(); at.increment(code)) {
    std::error_code kind_error;
    if (is_hidden(at->path())) {
      at.disable_recursion_pending();
    } else if (!at->is_directory(kind_error)) {
      if (has_text_extension(at->path()) || !is_stray_link(*at)) {
        paths.push_back(at->path());
      } else if (skipped.count++ == 0) {
        skipped.example = at->path().string();
      }
    }
  }
  if (code) return fail_errno("list corpus folder", folder, code.value());
  std::sort(paths.begin(), paths.end(),
            [](const fs::path& a, const fs::path& b) { return a.native() < b.native(); });
  std::vector<Source> sources;
  for (const fs::path& path : paths) {
    TESON_TRY(const struct stat info, stat_of(path));
    if (S_ISREG(info.st_mode)) sources.push_back(source_of(path, info));
  }
  sources =
      choose_data_files(folder, std::move(sources), listing.options, listing.validation, skipped);
  if (!sources.empty()) return sources;
  return fail(ErrorKind::invalid,
              fmt::format("corpus folder '{}' holds no text: expected files ending in {}, .parquet "
                          "or .arrow, or JSON or CSV with a known field (data.text_field)",
                          folder.string(), fmt::join(extensions, ", ")));
}

// Megatron's two files are named by either of them, or by their common prefix.
fs::path megatron_tokens_or(const fs::path& path) {
  if (path.extension() != ".idx" && file_exists(path)) return path;
  fs::path bin = path;
  if (path.extension() == ".idx") bin.replace_extension();
  bin += ".bin";
  return MegatronIndex::exists_for(bin) ? bin : path;
}

Result<std::vector<Source>> list_path(const fs::path& named, const Listing& listing) {
  const fs::path path = megatron_tokens_or(named);
  TESON_TRY(const struct stat info, stat_of(path));
  if (S_ISDIR(info.st_mode)) return list_folder(path, listing);
  if (S_ISREG(info.st_mode)) return std::vector<Source>{source_of(path, info)};
  return fail(ErrorKind::invalid,
              fmt::format("corpus '{}' is neither a file nor a folder", path.string()));
}

/// What a shell's pattern fits, byte by byte in order.
std::vector<std::string> expand(const fs::path& pattern) {
  glob_t found{};
  std::vector<std::string> paths;
  if (::glob(pattern.c_str(), GLOB_NOSORT, nullptr, &found) == 0)
    paths.assign(found.gl_pathv, found.gl_pathv + found.gl_pathc);
  ::globfree(&found);
  std::sort(paths.begin(), paths.end());
  return paths;
}

Result<std::vector<Source>> list_one(const std::string& name, const Listing& listing) {
  if (name == builtin_tiny) return std::vector<Source>{builtin_source()};
  if (name.starts_with("builtin:")) {
    return fail(ErrorKind::invalid,
                fmt::format("no corpus '{}': the only one built in is '{}'", name, builtin_tiny));
  }
  std::error_code code;
  const fs::path path = fs::absolute(name, code).lexically_normal();
  if (name.empty() || code)
    return fail(ErrorKind::invalid, "a corpus without a name: expected a file or a folder");
  // A file may be called like a pattern.
  if (name.find_first_of("*?[") == std::string::npos || fs::exists(path, code))
    return list_path(path, listing);
  std::vector<Source> sources;
  for (const std::string& each : expand(path)) {
    TESON_TRY(const auto found, list_path(each, listing));
    append(sources, found);
  }
  if (!sources.empty()) return sources;
  return fail(ErrorKind::invalid, fmt::format("corpus '{}': no file fits", path.string()));
}

}  // namespace

Result<std::vector<Source>> list_sources(const CorpusOptions& options, SkippedFiles* skipped) {
  if (options.sources.empty()) {
    return fail(ErrorKind::invalid,
                "no corpus: expected at least one file or folder, or 'builtin:tiny'");
  }
  std::vector<Source> sources, held_out;
  SkippedFiles passed_over;
  std::set<std::string> seen;
  // Validation comes first, so that a file that both name is not trained on.
  for (const bool validation : {true, false}) {
    auto part = static_cast<std::uint32_t>(validation ? options.sources.size() : 0);
    for (const std::string& name : validation ? options.validation : options.sources) {
      TESON_TRY(auto found, list_one(name, {options, validation, passed_over}));
      for (Source& source : found) {
        source.part = part;
        if (seen.insert(source.path).second)
          (validation ? held_out : sources).push_back(std::move(source));
      }
      ++part;
    }
  }
  if (sources.empty()) {
    return fail(ErrorKind::invalid,
                "data.validation names every file of data.corpus, so nothing is left to train on; "
                "name other files, or use data.validation_fraction");
  }
  append(sources, held_out);
  std::erase_if(passed_over.other_splits, [&](const auto& path) { return seen.contains(path); });
  if (skipped != nullptr) *skipped = std::move(passed_over);
  return sources;
}

}  // namespace teson::data
