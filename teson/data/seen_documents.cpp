#include "teson/data/seen_documents.h"

#include <utility>

namespace teson::data {

SeenDocuments::Key SeenDocuments::key_of(DocumentHash hash) {
  return {static_cast<std::uint32_t>(hash.split), static_cast<std::uint32_t>(hash.split >> 32),
          static_cast<std::uint32_t>(hash.other) | 1U};
}

std::size_t SeenDocuments::Table::find(const Key& key) const {
  std::size_t at = key[0] % slots.size();
  while (slots[at][2] != 0 && slots[at] != key)
    at = at + 1 == slots.size() ? 0 : at + 1;
  return at;
}

bool SeenDocuments::contains(DocumentHash hash) const {
  const Table& table = tables_[hash.other >> 56];
  const Key key = key_of(hash);
  return table.slots[table.find(key)] == key;
}

bool SeenDocuments::insert(DocumentHash hash) {
  Table& table = tables_[hash.other >> 56];
  const Key key = key_of(hash);
  if (std::exchange(table.slots[table.find(key)], key) == key) return false;
  if (++table.used * 8 < table.slots.size() * 7) return true;
  for (const Key& old : std::exchange(table.slots, std::vector<Key>(table.slots.size() * 3 / 2))) {
    if (old[2] != 0) table.slots[table.find(old)] = old;
  }
  return true;
}

}  // namespace teson::data
