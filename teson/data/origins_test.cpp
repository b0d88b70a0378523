#include "teson/data/origins.h"

#include <filesystem>
#include <set>
#include <string>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_folder.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"

namespace teson::data {
namespace {

// Every letter of the corpus, with its source as the excerpt that begins with it has it. Without
// merges and with rows of two tokens, every byte begins an excerpt.
std::set<std::string> letters_with_sources(const PreparedCorpus& corpus) {
  const Sampler sampler = Sampler::make(corpus.train(), {.sequence_length = 1}).value();
  std::set<std::string> found;
  for (std::uint64_t index = 0; index < sampler.samples(); ++index) {
    const Excerpt first = excerpts_of(corpus, sampler, {.index = index}).value().front();
    if (first.text.front() < 'a') continue;
    found.insert(fmt::format("{} {} {} {}", first.text.front(),
                             std::filesystem::path(first.file).filename().string(), first.unit,
                             first.number));
  }
  return found;
}

PreparedCorpus corpus_of_letters(const TestFolder& folder) {
  const std::string lines = R"({"text": "a"}

{"text": "a"}
{"text": " "}
{"text": "b\nc"}
)";
  return prepare({.corpus = {.sources = {folder.write("x.jsonl", lines),
                                         folder.write("y.txt", "\n\nd\r\ne\n\f\n\f\nf\n")}},
                  .folder = folder.path() / "prepared",
                  .validation_fraction = 0,
                  .vocabulary_size = 257})
      .value();
}

TEST(Origins, name_the_line_despite_blank_lines_duplicates_and_empty_documents) {
  const TestFolder folder;
  EXPECT_THAT(letters_with_sources(corpus_of_letters(folder)),
              ::testing::ElementsAre("a x.jsonl line 1", "b x.jsonl line 5", "c x.jsonl line 5",
                                     "d y.txt line 3", "e y.txt line 4", "f y.txt line 7"));
}

TEST(Origins, are_unknown_in_a_folder_of_an_earlier_release) {
  const TestFolder folder;
  const PreparedCorpus corpus = corpus_of_letters(folder);
  std::filesystem::remove(corpus.folder() / "train.origins");
  EXPECT_THAT(letters_with_sources(corpus),
              ::testing::ElementsAre("a   0", "b   0", "c   0", "d   0", "e   0", "f   0"));
}

}  // namespace
}  // namespace teson::data
