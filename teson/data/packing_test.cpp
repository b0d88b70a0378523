#include "teson/data/packing.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include <gtest/gtest.h>

#include "teson/base/random.h"
#include "teson/data/seen_documents.h"
#include "teson/data/sequences.h"

namespace teson::data {
namespace {

using Numbers = std::vector<std::int64_t>;

// The share of padding. Every item must be in exactly one row, and every row must hold its items.
double padding_of(const std::vector<std::uint32_t>& lengths, std::uint32_t capacity) {
  const Packing packing = pack(lengths, capacity);
  std::vector<int> times(lengths.size());
  for (std::size_t row = 0; row < packing.rows(); ++row) {
    std::uint32_t used = 0;
    for (const std::uint32_t item : packing.row(row)) {
      ++times.at(item);
      used += lengths[item];
    }
    EXPECT_TRUE(used > 0 && used <= capacity) << used;
  }
  EXPECT_EQ(times, std::vector<int>(lengths.size(), 1));
  return 1 - std::accumulate(lengths.begin(), lengths.end(), 0.0) /
                 static_cast<double>(packing.rows() * capacity);
}

TEST(Packing, every_item_is_placed_once_whatever_the_lengths) {
  for (std::uint64_t seed = 0; seed < 300; ++seed) {
    CounterRandom random({seed});
    const std::uint32_t capacity = 1 + random.below(100), longest = 1 + random.below(capacity);
    std::vector<std::uint32_t> lengths(1 + random.below(200));
    std::ranges::generate(lengths, [&] { return 1 + random.below(longest); });
    EXPECT_GE(padding_of(lengths, capacity), 0) << "seed " << seed;
  }
}

TEST(Packing, mixed_lengths_leave_under_three_percent_of_padding) {
  CounterRandom random({1});
  std::vector<std::uint32_t> lengths(5000);
  for (const auto& [low, high, capacity] : {std::tuple(30U, 60U, 257U),
                                            {50U, 80U, 513U},
                                            {10U, 500U, 2049U},
                                            {200U, 900U, 4097U},
                                            {1U, 1024U, 1025U}}) {
    for (std::uint32_t& length : lengths)
      length = low + random.below(high - low + 1);
    EXPECT_LT(padding_of(lengths, capacity), 0.03) << low << " to " << high;
  }
  std::ranges::generate(
      lengths, [&] { return std::min(2049.0, 30 + std::exp(5.5 + 0.8 * random.normal())); });
  EXPECT_LT(padding_of(lengths, 2049), 0.03);
}

Batch all_rows(const std::vector<TokenId>& tokens, std::uint32_t length,
               const DocumentLayout& layout) {
  const Sequences sequences(TokenStream::from_memory(tokens), 0, tokens.size(), length, layout);
  Batch batch;
  for (std::uint64_t row = 0; row < sequences.size(); ++row)
    EXPECT_TRUE(sequences.append_to(batch, row));
  return batch;
}

TEST(Sequences, the_rest_of_a_text_is_packed_beside_conversations) {
  const std::vector<IndexedConversation> index = {{.begin = 7, .tokens = 3, .first_target = 2}};
  const Batch batch =
      all_rows({1, 2, 9, 4, 5, 6, 9, 20 | masked_bit, 21 | masked_bit, 22}, 5,
               {.conversations = index, .packs = true, .positions = true, .end_of_text = 9});
  EXPECT_EQ(batch.tokens, (Numbers{1, 2, 9, 4, 5, 6, ~20, ~21, 22, ~6, 9, ~9}));
  EXPECT_EQ(batch.positions, (Numbers{0, 1, 2, 3, 4, 5, 0, 1, 2, 0, 1, 0}));
}

TEST(Sequences, a_document_begins_after_its_separator_unless_that_is_the_bos) {
  DocumentLayout layout{.positions = true, .masks_text = true, .end_of_text = 9};
  const Batch after = all_rows({1, 2, 9, 4, 5}, 4, layout);
  EXPECT_EQ(after.tokens, (Numbers{1, 2, 9, ~4, 5}));
  EXPECT_EQ(after.positions, (Numbers{0, 1, 2, 0, 1}));
  layout.end_is_begin = true;
  const Batch with = all_rows({1, 2, 9, 4, 5}, 4, layout);
  EXPECT_EQ(with.tokens, (Numbers{1, 2, 9, 4, 5}));
  EXPECT_EQ(with.positions, (Numbers{0, 1, 0, 1, 2}));
}

TEST(SeenDocuments, each_document_is_new_exactly_once) {
  SeenDocuments seen;
  for (const bool is_new : {true, false}) {
    for (int number = 0; number < 50'000; ++number) {
      const DocumentHash hash = hash_document(std::to_string(number));
      ASSERT_EQ(seen.contains(hash), !is_new);
      ASSERT_EQ(seen.insert(hash), is_new);
    }
  }
}

}  // namespace
}  // namespace teson::data
