#include "teson/train/group.h"

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <optional>
#include <utility>

#include "teson/base/check.h"

namespace teson::train {

namespace {

constexpr std::size_t text_bytes_at_once = std::size_t{4} << 20;

// The beginning of a text travels with its size, so a short text takes only one collective.
class Heads {
 public:
  // All ranks together send about as many bytes as pass in the time of one more collective.
  explicit Heads(int ranks)
      : text_bytes_(std::clamp<std::size_t>(16384 / static_cast<std::size_t>(ranks), 256, 2048)) {}

  std::size_t text_bytes() const { return text_bytes_; }
  std::size_t bytes() const { return sizeof(std::size_t) + text_bytes_; }

  std::string of(const std::string& text) const {
    std::string head(bytes(), '\0');
    const std::size_t size = text.size();
    std::memcpy(head.data(), &size, sizeof size);
    text.copy(&head[sizeof size], text_bytes_);
    return head;
  }

  // Returns the size of a text, and its beginning.
  std::pair<std::size_t, std::string> read(const char* head) const {
    std::size_t size = 0;
    std::memcpy(&size, head, sizeof size);
    return {size, std::string(head + sizeof size, std::min(size, text_bytes_))};
  }

 private:
  std::size_t text_bytes_;
};

// What ends a rank goes before what only ends an epoch.
int severity(ErrorKind kind) {
  return is_interruption(kind) ? 1 : 2;
}

// Unlike an all-gather, this needs no buffer beside the text.
Result<void> broadcast_text(comm::Communicator& ranks, std::span<char> text, int root,
                            const std::function<void()>& on_progress) {
  for (std::size_t first = 0; first < text.size(); first += text_bytes_at_once) {
    const auto piece = text.subspan(first, std::min(text_bytes_at_once, text.size() - first));
    TESON_TRY_VOID(ranks.broadcast(std::as_writable_bytes(piece), root).wait());
    if (on_progress) on_progress();
  }
  return {};
}

}  // namespace

Result<std::vector<std::string>> gather_texts(comm::Communicator& ranks, std::string own,
                                              const std::function<void()>& on_progress) {
  const Heads heads(ranks.size());
  const std::size_t head_bytes = heads.text_bytes();
  const std::string own_head = heads.of(own);
  std::string all_heads(own_head.size() * static_cast<std::size_t>(ranks.size()), '\0');
  TESON_TRY_VOID(ranks
                     .all_gather(std::as_bytes(std::span(own_head)),
                                 std::as_writable_bytes(std::span(all_heads)))
                     .wait());
  std::vector<std::size_t> sizes;
  std::vector<std::string> texts;
  for (std::size_t first = 0; first < all_heads.size(); first += heads.bytes()) {
    auto [size, beginning] = heads.read(&all_heads[first]);
    sizes.push_back(size);
    texts.push_back(std::move(beginning));
  }
  const auto is_long = [=](std::size_t size) { return size > head_bytes; };
  if (std::ranges::count_if(sizes, is_long) == 1) {
    const auto root = std::ranges::find_if(sizes, is_long) - sizes.begin();
    std::string& text = texts[static_cast<std::size_t>(root)];
    if (root == ranks.rank()) text = std::move(own);
    text.resize(sizes[static_cast<std::size_t>(root)]);
    TESON_TRY_VOID(broadcast_text(ranks, text, static_cast<int>(root), on_progress));
    return texts;
  }
  const std::size_t piece = text_bytes_at_once / sizes.size();
  for (std::size_t first = head_bytes; first < std::ranges::max(sizes); first += piece) {
    std::vector<std::size_t> cuts{0};
    for (const std::size_t size : sizes)
      cuts.push_back(cuts.back() + std::min(piece, size - std::min(size, first)));
    std::string all(cuts.back(), '\0');
    if (first < own.size())
      own.copy(&all[cuts[static_cast<std::size_t>(ranks.rank())]], piece, first);
    TESON_TRY_VOID(ranks.all_gather_shares(std::as_writable_bytes(std::span(all)), cuts).wait());
    for (std::size_t rank = 0; rank < sizes.size(); ++rank)
      texts[rank].append(all, cuts[rank], cuts[rank + 1] - cuts[rank]);
    if (on_progress) on_progress();
  }
  return texts;
}

Result<void> Group::agree(Result<void> own) const {
  if (size() == 1) return own;
  TESON_TRY_VOID(gather_agreed(own ? Result<std::string>() : Failure(own.error())));
  return {};
}

// A text's last byte is the kind of its error, whose message then takes the place of the text.
Result<std::vector<std::string>> Group::gather_agreed(Result<std::string> own) const {
  constexpr char well = '\x7f';
  const char own_kind = own ? well : static_cast<char>(own.error().kind);
  std::string text = own ? std::move(*own) : own.error().message;
  text.push_back(own_kind);
  TESON_TRY(auto texts, gather_texts(std::move(text)));
  std::optional<Error> worst;
  for (std::string& each : texts) {
    TESON_CHECK(!each.empty());
    const char last = each.back();
    each.pop_back();
    const auto kind = static_cast<ErrorKind>(last);
    if (last != well && (!worst || severity(kind) > severity(worst->kind))) worst = {kind, each};
  }
  if (worst) return fail(std::move(*worst));
  return texts;
}

Result<std::vector<std::string>> Group::gather_texts(std::string own) const {
  if (size() > 1) return train::gather_texts(*ranks_, std::move(own));
  std::vector<std::string> texts;
  texts.push_back(std::move(own));
  return texts;
}

Result<void> Group::broadcast(std::string& text) const {
  const Heads heads(size());
  std::string head = heads.of(text);
  TESON_TRY_VOID(broadcast_text(*ranks_, head, 0, {}));
  auto [size, beginning] = heads.read(head.data());
  const std::size_t arrived = beginning.size();
  if (!leads()) text = std::move(beginning);
  text.resize(size);
  return broadcast_text(*ranks_, std::span(text).subspan(arrived), 0, {});
}

}  // namespace teson::train
