#include "teson/train/script/item_values.h"

#include <string_view>
#include <utility>
#include <vector>

namespace teson::train {
namespace {

using SizesOfItems = std::map<std::uint64_t, std::uint64_t>;

Result<ItemValues> merge_items(const net::Cipher& cipher, std::vector<std::string> texts) {
  ItemValues all;
  for (std::string& text : texts) {
    TESON_TRY(auto some, cipher.decrypt(std::move(text)).and_then(unpack_items));
    all.merge(some);
  }
  return all;
}

}  // namespace

std::string pack_items(const ItemValues& values) {
  SizesOfItems sizes;
  std::uint64_t row_bytes = 0;
  for (const auto& [index, value] : values) {
    sizes[index] = value.size();
    row_bytes += value.size();
  }
  const std::string trailer = net::encode(std::pair(std::move(sizes), row_bytes));
  std::string text;
  text.reserve(row_bytes + trailer.size());
  for (const auto& [index, value] : values)
    text += value;
  text += trailer;
  return text;
}

Result<ItemValues> unpack_items(std::string text) {
  const auto malformed = [] { return fail(ErrorKind::invalid, "a peer's values are malformed"); };
  if (text.size() < sizeof(std::uint64_t)) return malformed();
  const std::string_view body(text.data(), text.size() - sizeof(std::uint64_t));
  TESON_TRY(const auto row_bytes, net::decode<std::uint64_t>(text.substr(body.size())));
  if (row_bytes > body.size()) return malformed();
  TESON_TRY(const auto sizes, net::decode<SizesOfItems>(body.substr(row_bytes)));
  ItemValues values;
  if (sizes.size() == 1 && sizes.begin()->second == row_bytes) {
    text.resize(row_bytes);
    values[sizes.begin()->first] = std::move(text);
    return values;
  }
  std::string_view row = body.substr(0, row_bytes);
  for (const auto& [index, size] : sizes) {
    if (size > row.size()) return malformed();
    values[index] = row.substr(0, size);
    row.remove_prefix(size);
  }
  if (!row.empty()) return malformed();
  return values;
}

Result<ItemValues> gather_items(const Group& group, comm::Communicator& column,
                                const net::Cipher& cipher, const ItemValues& own,
                                const OnProgress& on_progress, const Result<void>& status) {
  const auto merge = [&cipher](std::vector<std::string> texts) {
    return merge_items(cipher, std::move(texts));
  };
  const auto text_of = [&cipher](const ItemValues& values) {
    return cipher.encrypt(pack_items(values));
  };
  const auto from_replicas = [&](const ItemValues& of_group) {
    return group.texts_from_leaders(column, text_of(of_group), on_progress).and_then(merge);
  };
  if (group.size() == 1) {
    TESON_TRY_VOID(status);
    return column.size() == 1 ? own : from_replicas(own);
  }
  auto text = status ? Result<std::string>(text_of(own)) : Failure(status.error());
  TESON_TRY(auto of_group, group.gather_agreed(std::move(text)).and_then(merge));
  if (column.size() == 1) return of_group;
  return from_replicas(of_group);
}

Result<Values> in_order(ItemValues all, std::size_t count) {
  Values values;
  for (auto& [index, value] : all) {
    if (index == values.size()) values.push_back(std::move(value));
  }
  if (values.size() == count) return values;
  return fail(ErrorKind::failed, "no worker has sent item " + std::to_string(values.size()));
}

}  // namespace teson::train
