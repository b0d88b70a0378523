#include "teson/data/dataset_folder.h"

#include <algorithm>
#include <initializer_list>
#include <set>

#include "teson/base/contains.h"
#include "teson/data/megatron_index.h"
#include "teson/data/source_format.h"

namespace teson::data {
namespace fs = std::filesystem;
namespace {

enum class Split : std::uint8_t { none, train, validation, test };

bool is_one_of(std::string_view word, std::initializer_list<std::string_view> words) {
  return contains(words, word);
}

bool is_plain(const Source& file) {
  return is_one_of(extension_of(file.path), {".txt", ".text", ".md"});
}

bool is_data(const Source& file, const CorpusOptions& options) {
  const std::string extension = extension_of(file.path);
  if (is_plain(file) || is_one_of(extension, {".jsonl", ".ndjson", ".parquet", ".arrow"}))
    return !fs::path(file.path).filename().string().starts_with("cache-") || extension != ".arrow";
  if (extension == ".bin") return MegatronIndex::exists_for(file.path);
  if (is_one_of(fs::path(file.path).filename().string(),
                {"dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json",
                 "config.json", "tokenizer.json", "tokenizer_config.json", "vocab.json",
                 "corpus.json", "unfinished.json", "first_tokenizer.json"}))
    return false;
  if (!is_one_of(extension, {".json", ".csv", ".tsv"})) {
    const SourceKind kind = recognise(file, options).value_or(SourceKind::text);
    if (kind == SourceKind::parquet) return true;
    if (kind != SourceKind::json_lines) return false;
  }
  return names_a_document_field(file, options);
}

bool is_description(const Source& file) {
  return is_plain(file) &&
         is_one_of(lower_case(fs::path(file.path).stem().string()),
                   {"readme", "license", "licence", "notice", "changelog", "citation"});
}

Split split_named(std::string_view word) {
  if (is_one_of(word, {"train", "training"})) return Split::train;
  if (is_one_of(word, {"validation", "valid", "val", "dev"})) return Split::validation;
  return is_one_of(word, {"test", "testing", "testset", "eval", "evaluation"}) ? Split::test
                                                                               : Split::none;
}

// A split is the first or the last word of a name, as in "test_sft" and "c4-train.00000-of-01024".
// The innermost name that has one counts.
Split split_of(const Source& file, const fs::path& folder) {
  if (is_plain(file)) return Split::none;  // "the-night-train.txt" is a book
  std::string path = lower_case(fs::path(file.path).lexically_relative(folder).string());
  path.resize(path.rfind(extension_of(path)));
  Split split = Split::none;
  for (const fs::path& name : fs::path(path)) {
    std::string_view first, last;
    for (std::string_view rest = name.native(); !rest.empty();) {
      const std::string_view word = rest.substr(0, rest.find_first_of("-_.= 0123456789"));
      if (!word.empty() && word != "of") last = word;
      if (first.empty()) first = word;
      rest.remove_prefix(std::min(word.size() + 1, rest.size()));
    }
    for (const Split named : {split_named(last), split_named(first)})
      split = named == Split::none ? split : named;
  }
  return split;
}

// The same for all shards of a series: the path without digits.
std::string series_of(const Source& file) {
  std::string path = file.path;
  std::erase_if(path, [](char letter) { return letter >= '0' && letter <= '9'; });
  return path;
}

}  // namespace

bool is_named_as_held_out(const Source& file) {
  return split_of(file, fs::path(file.path).parent_path()) > Split::train;
}

std::vector<Source> choose_data_files(const fs::path& folder, std::vector<Source> files,
                                      const CorpusOptions& options, bool validation,
                                      SkippedFiles& skipped) {
  const auto skip_if = [&](const auto& is_skipped) {
    std::erase_if(files, [&](const Source& file) {
      if (!is_skipped(file)) return false;
      if (extension_of(file.path) != ".idx" && skipped.count++ == 0) skipped.example = file.path;
      return true;
    });
  };
  // A shard that is damaged beyond recognition is read all the same, so that it is reported.
  std::set<std::string> series;
  for (const Source& file : files) {
    if (!series.contains(series_of(file)) && is_data(file, options)) series.insert(series_of(file));
  }
  skip_if([&](const Source& file) { return !series.contains(series_of(file)); });
  // A data set's card is no data, even if none of the data can be read.
  if (!std::ranges::all_of(files, is_plain) ||
      (skipped.count > 0 && std::ranges::all_of(files, is_description)))
    skip_if(is_description);
  const auto has = [&](Split split) {
    return std::ranges::any_of(files, [&](auto& file) { return split_of(file, folder) == split; });
  };
  if (!has(Split::train)) return files;
  const Split held_out = has(Split::validation) ? Split::validation : Split::test;
  if (validation && !has(held_out)) return files;
  std::erase_if(files, [&](const Source& file) {
    const Split split = split_of(file, folder);
    if (validation) return split != held_out;
    if (split == Split::none || split == Split::train) return false;
    skipped.other_splits.push_back(file.path);
    return true;
  });
  return files;
}

}  // namespace teson::data
