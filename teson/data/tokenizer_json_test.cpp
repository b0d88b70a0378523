#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/base/test_folder.h"
#include "teson/data/bpe.h"
#include "teson/data/byte_text.h"
#include "teson/data/normal_form.h"

namespace teson::data {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;
using Json = nlohmann::json;

/// "ab" and " ab"; changed by a test and read.
Json example() {
  return Json::parse(Tokenizer::from_merges(std::vector<Merge>{{'a', 'b'}, {' ', 256}}).json());
}

Tokenizer read(const Json& json) {
  auto tokenizer = Tokenizer::parse(json.dump(), "t.json");
  EXPECT_TRUE(tokenizer) << tokenizer.error().message;
  return *tokenizer;
}

std::string refusal(const Json& json) {
  const auto tokenizer = Tokenizer::parse(json.dump(), "t.json");
  EXPECT_FALSE(tokenizer);
  return tokenizer ? "none" : tokenizer.error().describe();
}

std::string why_library(const Json& json) {
  return read(json).why_library();
}

TEST(TokenizerJson, spells_bytes_as_gpt2_does) {
  EXPECT_EQ(spell_bytes(" a\n\xC3\xA9\xAD"), "ĠaĊÃ©Ń");  // known from its vocabulary
  std::string all;
  for (int byte = 0; byte < 256; ++byte)
    all += static_cast<char>(byte);
  EXPECT_EQ(read_spelled(spell_bytes(all)), all);
  EXPECT_EQ(read_spelled("a b"), std::nullopt);
  EXPECT_EQ(read_spelled("語"), std::nullopt);
}

TEST(TokenizerJson, keeps_the_file_as_it_is) {
  TestFolder folder;
  const std::string json = example().dump(3) + "\n\n";
  const std::string path = folder.write("tokenizer.json", json);
  const auto tokenizer = Tokenizer::load(path);
  ASSERT_TRUE(tokenizer) << tokenizer.error().message;
  EXPECT_EQ(tokenizer->json(), json);
  EXPECT_EQ(Tokenizer::load(folder.path())->fingerprint(), tokenizer->fingerprint());
  EXPECT_THAT(*tokenizer->encode("ab ab"), ElementsAre(256, 257));
  EXPECT_EQ(tokenizer->end_of_text(), 258u);
}

TEST(TokenizerJson, reads_the_form_of_earlier_versions_under_its_fingerprint) {
  // As they wrote it; the digest is that of their rule, computed apart from this program.
  const Json earlier = {
      {"format", "teson-tokenizer"},
      {"version", 1},
      {"specials", {"<|endoftext|>"}},
      {"merges", {"a b", "Ġ ab"}},
      {"fingerprint", "dee5441f1ec294405cd1276eea197033ca167ff8f1e0ea83e0523368a723ceaf"}};
  const Tokenizer tokenizer = read(earlier);
  EXPECT_THAT(*tokenizer.encode("ab ab"), ElementsAre(256, 257));
  EXPECT_EQ(tokenizer.end_of_text(), 258u);
  EXPECT_EQ(tokenizer.fingerprint(), earlier["fingerprint"]);
  EXPECT_EQ(Json::parse(tokenizer.json()), example());
  for (const char* merges : {R"(["ab"])", R"(["a bc"])", R"(["a b", "a b"])", R"([7])", "7"}) {
    Json damaged = earlier;
    damaged["merges"] = Json::parse(merges);
    EXPECT_THAT(refusal(damaged), HasSubstr("'t.json'")) << merges;
  }
}

TEST(TokenizerJson, follows_ranks_and_ids_of_the_file) {
  Json json = example();
  json["model"]["vocab"]["bc"] = 300;
  json["model"]["merges"] = Json::parse(R"([["b", "c"], "a b"])");
  const Tokenizer tokenizer = read(json);
  EXPECT_THAT(*tokenizer.encode("abcab"), ElementsAre('a', 300, 256));
  EXPECT_EQ(tokenizer.vocabulary_size(), 301u);
  EXPECT_EQ(tokenizer.bytes_of(299), "");
}

TEST(TokenizerJson, takes_whole_pieces_where_merges_are_ignored) {
  Json json = example();
  json["model"]["vocab"]["Ġxyz"] = 300;
  EXPECT_THAT(*read(json).encode(" xyz"), ElementsAre(' ', 'x', 'y', 'z'));
  json["model"]["ignore_merges"] = true;
  EXPECT_THAT(*read(json).encode(" xyz"), ElementsAre(300));
  EXPECT_THAT(*read(json).encode("xyz ab"), ElementsAre('x', 'y', 'z', 257));
}

TEST(TokenizerJson, finds_added_tokens_but_never_special_ones) {
  Json json = example();
  const auto add = [&](int id, const char* name, bool special, bool normalized) {
    json["added_tokens"].push_back({{"id", id},
                                    {"content", name},
                                    {"single_word", false},
                                    {"lstrip", false},
                                    {"rstrip", false},
                                    {"normalized", normalized},
                                    {"special", special}});
  };
  add(260, "<t>", false, false);
  add(261, "<t>>", false, false);
  add(262, "<s>", true, false);
  add(263, "e\u0301<t>", false, true);  // is looked for after the others
  json["normalizer"] = {{"type", "NFC"}};
  const Tokenizer tokenizer = read(json);
  EXPECT_THAT(*tokenizer.encode("ab<t>ab<t>><s>"), ElementsAre(256, 260, 256, 261, '<', 's', '>'));
  EXPECT_THAT(*tokenizer.encode("é<t>"), ElementsAre(0xC3, 0xA9, 260));
  EXPECT_EQ(*tokenizer.decode(std::vector<TokenId>{262, 256}), "<s>ab");
}

TEST(TokenizerJson, encodes_what_is_no_utf8_byte_by_byte) {
  EXPECT_THAT(*read(example()).encode("ab\xFF\xE2\x82 ab"),
              ElementsAre(256, 0xFF, 0xE2, 0x82, 257));
}

TEST(NormalForm, composes_as_unicode_says) {
  const auto composed = [](std::string_view text) {
    std::string changed;
    return compose_characters(text, changed) ? changed : std::string(text);
  };
  EXPECT_EQ(composed("plain é"), "plain é");
  EXPECT_EQ(composed("e\u0301 A\u030A"), "é Å");
  EXPECT_EQ(composed("\u1112\u1161\u11AB"), "한");
  EXPECT_EQ(composed("q\u0307\u0323"), "q\u0323\u0307");  // UAX 15, figure 5: in order of classes
  EXPECT_EQ(composed("\u212B"), "Å");
  EXPECT_EQ(composed("\uAC00\u11A7"), "\uAC00\u11A7");
  EXPECT_EQ(composed("a\u0898\u0323"), "a\u0898\u0323");  // a mark of Unicode 14 stands alone
}

TEST(TokenizerJson, names_what_it_leaves_to_the_library) {
  const auto with = [](const char* pointer, const Json& value) {
    Json json = example();
    json[Json::json_pointer(pointer)] = value;
    return why_library(json);
  };
  EXPECT_EQ(why_library(example()), "");
  EXPECT_THAT(with("/pre_tokenizer", {{"type", "Whitespace"}}),
              HasSubstr("field \"pre_tokenizer.type\": expected ByteLevel, Split, "
                        "Digits or Metaspace, found 'Whitespace'"));
  EXPECT_THAT(with("/pre_tokenizer", nullptr),
              HasSubstr("\"pre_tokenizer\": expected ByteLevel at the end, or"));
  EXPECT_THAT(with("/pre_tokenizer/pretokenizers/0/behavior", "Removed"),
              HasSubstr("expected 'Isolated'"));
  EXPECT_THAT(with("/pre_tokenizer/pretokenizers/0/pattern", {{"Regex", "(a"}}),
              HasSubstr("'(a' cannot be read"));
  EXPECT_THAT(with("/normalizer", {{"type", "Lowercase"}}), HasSubstr("found 'Lowercase'"));
  EXPECT_THAT(with("/model/type", "WordLevel"), HasSubstr("a WordLevel tokenizer"));
  EXPECT_THAT(with("/model/dropout", 0.1), HasSubstr("\"model.dropout\": expected null"));
  EXPECT_THAT(with("/model/end_of_word_suffix", "</w>"), HasSubstr("end_of_word_suffix"));
  Json json = example();
  json["model"]["vocab"].erase("Ġ");
  json["model"]["merges"] = Json::array();
  json["model"]["fuse_unk"] = true;  // without it, a missing byte is supported
  EXPECT_THAT(why_library(json), HasSubstr("found none for 0x20 ('Ġ')"));
}

TEST(TokenizerJson, refuses_by_name_what_is_damaged) {
  const auto with = [](const char* pointer, const Json& value) {
    Json json = example();
    json[Json::json_pointer(pointer)] = value;
    return refusal(json);
  };
  EXPECT_THAT(with("/model/type", "Unigram"), HasSubstr("model.vocab"));
  EXPECT_THAT(with("/model", 7), HasSubstr("model"));
  EXPECT_THAT(with("/model/vocab/a", 7), HasSubstr("found 7 twice"));
  EXPECT_THAT(with("/model/vocab/a", -7), HasSubstr("found -7 for 'a'"));
  EXPECT_THAT(with("/model/vocab/a", 1e9), HasSubstr("for 'a'"));
  EXPECT_THAT(with("/model/merges/1", "a c"), HasSubstr("found \"a c\" as merge 1"));
  EXPECT_THAT(with("/added_tokens", Json::array()), HasSubstr("one of <|endoftext|>, "));
  EXPECT_THAT(with("/added_tokens/0/special", 3), HasSubstr("added_tokens[].special"));
}

/// "▁a", " " and "é", beside the bytes; changed by a test.
Json example_by_characters() {
  Json json = Json::parse(R"({
    "added_tokens": [{"id": 0, "content": "</s>", "special": true}],
    "pre_tokenizer": {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always",
                      "split": false},
    "model": {"type": "BPE", "byte_fallback": true, "merges": ["▁ a"],
              "vocab": {"</s>": 0, "▁": 300, "a": 301, "▁a": 302, "é": 303}}})");
  for (int byte = 0; byte < 256; ++byte)
    json["model"]["vocab"][fmt::format("<0x{:02X}>", byte)] = byte + 1;
  return json;
}

TEST(TokenizerJson, of_characters_falls_back_to_bytes_and_puts_a_space_before_texts) {
  const Tokenizer tokenizer = read(example_by_characters());
  EXPECT_THAT(*tokenizer.encode("aé語"), ElementsAre(302, 303, 0xE8 + 1, 0xAA + 1, 0x9E + 1));
  EXPECT_THAT(*tokenizer.encode(" a▁a"), ElementsAre(302, 302));
  EXPECT_THAT(*tokenizer.encode("\xE9"), ElementsAre(0xE9 + 1));
  EXPECT_EQ(*tokenizer.decode(*tokenizer.encode("aé 語\n")), " aé 語\n");
  Encoder encoder(tokenizer);
  std::vector<TokenId> ids;
  ASSERT_TRUE(encoder.encode("a", ids, Before::text));
  EXPECT_THAT(ids, ElementsAre(301));
}

TEST(TokenizerJson, of_characters_may_join_words) {
  Json json = example_by_characters();
  json["model"]["vocab"]["a▁a"] = 304;
  json["model"]["merges"] = {"a ▁a", "▁ a"};
  EXPECT_THAT(*read(json).encode("a a a"), ElementsAre(302, 302, 302));
  json["model"]["merges"] = {"▁ a", "a ▁a"};
  json["pre_tokenizer"]["prepend_scheme"] = "never";
  EXPECT_THAT(*read(json).encode("a a a"), ElementsAre(304, 302));
}

TEST(TokenizerJson, of_characters_is_left_to_the_library_where_it_does_something_else) {
  const auto with = [](const char* pointer, const Json& value) {
    Json json = example_by_characters();
    json[Json::json_pointer(pointer)] = value;
    return why_library(json);
  };
  EXPECT_THAT(with("/pre_tokenizer/split", true), HasSubstr("pre_tokenizer.split"));
  EXPECT_THAT(with("/pre_tokenizer/prepend_scheme", "last"), HasSubstr("always, first or never"));
  EXPECT_THAT(with("/pre_tokenizer/replacement", "_"), HasSubstr("expected '▁'"));
  EXPECT_THAT(with("/pre_tokenizer", nullptr), HasSubstr("ByteLevel at the end"));
  EXPECT_THAT(with("/model/byte_fallback", false), HasSubstr("\"model.byte_fallback\""));
  EXPECT_THAT(with("/model/ignore_merges", true), HasSubstr("\"model.ignore_merges\""));
  Json json = example_by_characters();
  json["model"]["vocab"].erase("<0x0A>");
  EXPECT_THAT(why_library(json), HasSubstr("found none for 0x0a ('<0x0A>')"));
}

TEST(TokenizerJson, is_refused_when_cut_anywhere) {
  const std::string json = Tokenizer::from_merges({}).json();
  for (std::size_t length = 0; length + 2 < json.size(); length += 7) {
    const auto parsed = Tokenizer::parse(json.substr(0, length), "t.json");
    ASSERT_FALSE(parsed) << length;
    ASSERT_THAT(parsed.error().message, HasSubstr("'t.json'"));
  }
  EXPECT_THAT(Tokenizer::load("/nowhere/t.json").error().message, HasSubstr("/nowhere/t.json"));
}

}  // namespace
}  // namespace teson::data
