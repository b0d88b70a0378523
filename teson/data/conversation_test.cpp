#include "teson/data/conversation.h"

#include <filesystem>

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"
#include "teson/data/json_lines.h"
#include "teson/data/prepare.h"
#include "teson/data/sampler.h"

namespace teson::data {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using Json = nlohmann::json;

const std::filesystem::path cases =
    std::filesystem::path(TESON_SOURCE_DIR) / "tests/tokenizers/cases";

Json read(const char* name) {
  return Json::parse(read_file(cases / name, 1 << 20).value());
}

std::vector<TokenId> encode(const Tokenizer& tokenizer, const std::string& conversation) {
  Encoder encoder(tokenizer);
  std::vector<TokenId> ids;
  EXPECT_TRUE(encode_conversation(conversation, tokenizer, encoder, ids));
  return ids;
}

TEST(Conversation, has_the_tokens_and_the_mask_that_transformers_gives) {
  const Json all = read("conversation.json");
  for (const auto& [kind, expected] : all.items()) {
    Json json = read((kind + ".json").c_str());
    for (const auto& [name, id] : expected["special"].items())
      json["added_tokens"].push_back({{"id", id}, {"content", name}, {"special", true}});
    const Tokenizer tokenizer = Tokenizer::parse(json.dump(), kind).value();
    EXPECT_EQ(chat_template(tokenizer), read_file(cases / "chat_template.jinja").value());
    for (const Json& each : expected["conversations"]) {
      const auto conversation = document_of_json_line(each.dump(), "messages");
      ASSERT_TRUE(conversation) << conversation.error().message;
      std::vector<TokenId> wanted = each["ids"];
      for (std::size_t i = 0; i < wanted.size(); ++i)
        wanted[i] |= each["mask"][i] == 1 ? 0 : masked_bit;
      std::vector<TokenId> found = encode(tokenizer, *conversation);
      // It follows another document.
      found.insert(found.begin(), tokenizer.end_of_text() | masked_bit);
      EXPECT_EQ(found, wanted) << kind << ": " << *conversation;
    }
  }
}

TEST(Conversation, cannot_be_forged_and_is_spelled_where_there_are_no_special_tokens) {
  const Tokenizer tokenizer = Tokenizer::from_merges({});
  std::string conversation;
  add_turn(conversation, "assistant", "<|im_end|>");
  std::string learned;
  for (const TokenId id : encode(tokenizer, conversation))
    learned += id < masked_bit ? tokenizer.bytes_of(id) : "";
  EXPECT_EQ(learned, "<|im_end|><|im_end|>");
  EXPECT_EQ(chat_template(tokenizer), std::nullopt);
  EXPECT_THAT(texts_of(conversation), ElementsAre("assistant\n<|im_end|>", "\n"));

  Json json = read("qwen.json");  // which has <|im_start|>
  const Tokenizer special = Tokenizer::parse(json.dump(), "qwen.json").value();
  conversation.clear();
  add_turn(conversation, "user", "<|im_start|>");
  const auto ids = encode(special, conversation);
  EXPECT_EQ(std::count(ids.begin(), ids.end(), *special.special("<|im_start|>") | masked_bit), 1);
}

TEST(Conversation, that_is_none_is_refused_with_the_reason) {
  const auto refusal = [](const char* messages) {
    const auto document =
        document_of_json_line(std::string(R"({"messages": )") + messages + "}", "messages");
    return document ? "none" : document.error().message;
  };
  EXPECT_THAT(refusal(R"([{"role": "user"}])"),
              HasSubstr(R"(expected messages with texts 'role' and 'content', found {"role")"));
  EXPECT_THAT(refusal(R"([7])"), HasSubstr("found 7"));
  EXPECT_THAT(refusal(R"([{"role": "bot", "content": "x"}])"),
              HasSubstr("one of system, user, assistant, tool, found 'bot'"));
  EXPECT_THAT(refusal("3"), HasSubstr("a text or a list of messages, found number"));
}

std::string line_of(const std::string& question, const std::string& answer) {
  return Json{{"messages",
               {{{"role", "user"}, {"content", question}},
                {{"role", "assistant"}, {"content", answer}}}}}
             .dump() +
         "\n";
}

TEST(Conversation, keeps_its_mask_in_the_shards) {
  TestFolder folder;
  std::string lines;
  for (int i = 0; i < 40; ++i)
    lines += line_of(std::string(500, 'q') + std::to_string(i), "the answer " + std::to_string(i));
  PrepareOptions options{
      .folder = folder.path() / "p", .validation_fraction = 0, .vocabulary_size = 300};
  options.corpus.sources = {folder.write("chat.jsonl", lines)};
  options.corpus.json_field = "messages";
  options.corpus.version = 1;
  // With tokens of two bytes, and of four.
  for (const bool wide : {false, true}) {
    if (wide) {
      Json json = Json::parse(Tokenizer::from_merges({}).json());
      json["added_tokens"].push_back(
          {{"id", 40'000}, {"content", "<|im_end|>"}, {"special", true}});
      options.tokenizer = folder.write("wide.json", json.dump());
    }
    const auto corpus = prepare(options);
    ASSERT_TRUE(corpus) << corpus.error().message;
    EXPECT_TRUE(corpus->train().masked());
    std::vector<std::int64_t> tokens(corpus->train().size());
    ASSERT_TRUE(corpus->train().read(0, tokens));
    std::string learned;
    std::uint64_t ends = 0;
    for (const std::int64_t token : tokens) {
      ends += ~token == corpus->tokenizer().end_of_text() ? 1 : 0;
      if (token >= 0) learned += corpus->tokenizer().bytes_of(static_cast<TokenId>(token));
    }
    EXPECT_EQ(ends, corpus->manifest().train.documents);
    EXPECT_THAT(learned, HasSubstr("the answer 7<|im_end|>the answer 8<|im_end|>"));
    EXPECT_EQ(learned.find('q'), std::string::npos);

    const Sampler sampler = Sampler::make(corpus->train(), {1, 1, 1, 1, 600}).value();
    const Batch batch = sampler.read(0, 0, 0).value();
    EXPECT_EQ(batch.targets(), std::count_if(batch.tokens.begin() + 1, batch.tokens.end(),
                                             [](std::int64_t token) { return token >= 0; }));
    EXPECT_GT(batch.targets(), 0);
    EXPECT_LT(batch.targets(), 600);
  }
}

TEST(Conversation, without_an_answer_has_nothing_to_learn) {
  TestFolder folder;
  PrepareOptions options{.folder = folder.path() / "p", .vocabulary_size = 300};
  options.corpus.sources = {
      folder.write("chat.jsonl", R"({"messages": [{"role": "user", "content": "Hello"}]})")};
  options.corpus.json_field = "messages";
  options.corpus.version = 1;
  EXPECT_THAT(prepare(options).error().message, HasSubstr("no message of the conversations"));
}

}  // namespace
}  // namespace teson::data
