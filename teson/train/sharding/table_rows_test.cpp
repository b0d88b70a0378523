#include "teson/train/sharding/table_rows.h"

#include <algorithm>
#include <span>
#include <vector>

#include <gtest/gtest.h>

#include "teson/comm/group_fixture.h"

namespace teson::train {
namespace {

constexpr std::size_t rows = 300, columns = 5;
constexpr int ranks = 4;
// Within rows, and one rank has nothing.
const std::vector<std::size_t> cuts = {0, 333, 333, 1002, rows* columns};

// Rows 7·rank, 7·rank + 31, …: some are looked up by several ranks.
std::vector<std::int64_t> looked_up(int rank) {
  std::vector<std::int64_t> numbers;
  for (std::int64_t row = 7 * rank; row < static_cast<std::int64_t>(rows); row += 31)
    numbers.push_back(row);
  return numbers;
}

bool is_looked_up(std::size_t row) {
  for (int rank = 0; rank < ranks; ++rank)
    if (std::ranges::count(looked_up(rank), static_cast<std::int64_t>(row)) > 0) return true;
  return false;
}

void on_each_rank(const std::function<void(const Group&, const TableRows&)>& body) {
  comm::test::TestGroup group(ranks);
  std::vector<std::jthread> threads;
  for (auto& communicator : group.connect(1)) {
    threads.emplace_back([&body, own = std::move(communicator)]() mutable {
      const Group members(std::move(own));
      TableRows table(rows, columns);
      ASSERT_TRUE(table.add(members, looked_up(members.rank())));
      EXPECT_TRUE(table.are_few());
      body(members, table);
    });
  }
}

TEST(TableRows, are_brought_to_all_ranks_and_no_others) {
  const std::vector<float> whole = comm::test::rough_floats(rows * columns, {1});
  on_each_rank([&](const Group& group, const TableRows& table) {
    const auto own = static_cast<std::size_t>(group.rank());
    std::vector<float> found(whole.size());
    std::copy(whole.begin() + static_cast<std::ptrdiff_t>(cuts[own]),
              whole.begin() + static_cast<std::ptrdiff_t>(cuts[own + 1]),
              found.begin() + static_cast<std::ptrdiff_t>(cuts[own]));
    ASSERT_TRUE(table.gather(group, std::as_writable_bytes(std::span(found)), cuts));
    for (std::size_t i = 0; i < found.size(); ++i) {
      const bool is_own = i >= cuts[own] && i < cuts[own + 1];
      EXPECT_EQ(found[i], is_own || is_looked_up(i / columns) ? whole[i] : 0.0F) << i;
    }
  });
}

TEST(TableRows, have_the_sum_that_whole_gradients_have) {
  on_each_rank([&](const Group& group, const TableRows& table) {
    const auto own = static_cast<std::size_t>(group.rank());
    std::vector<float> gradient(rows * columns);
    const auto numbers = comm::test::rough_floats(gradient.size(), {2, own});
    for (const std::int64_t row : looked_up(group.rank())) {
      const auto first = static_cast<std::ptrdiff_t>(row) * static_cast<std::ptrdiff_t>(columns);
      std::copy_n(numbers.begin() + first, columns, gradient.begin() + first);
    }
    std::vector<float> expected(cuts[own + 1] - cuts[own], 1.0F), found = expected;
    ASSERT_TRUE(group.ranks().reduce_scatter(gradient, cuts, expected).wait());
    ASSERT_TRUE(table.reduce_scatter(group, gradient, cuts, found));
    EXPECT_TRUE(comm::test::same_bits(found, expected));
  });
}

// A whole table is as quick to send as most of it. A row that is not there is left to the lookup.
TEST(TableRows, are_sent_apart_only_if_they_are_few) {
  on_each_rank([](const Group& members, const TableRows&) {
    TableRows table(rows, columns);
    std::vector<std::int64_t> half = {-1, rows};
    for (std::int64_t row = 0; row < static_cast<std::int64_t>(rows) / 2; ++row)
      half.push_back(row);
    ASSERT_TRUE(table.add(members, half));
    EXPECT_TRUE(table.are_few());
    TableRows next(rows, columns);
    ASSERT_TRUE(next.add(members, std::vector<std::int64_t>{0, rows / 2}));
    table.add(next);
    EXPECT_TRUE(next.are_few());
    EXPECT_FALSE(table.are_few());
  });
}

}  // namespace
}  // namespace teson::train
