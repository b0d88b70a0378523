#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/batch.h"
#include "teson/data/conversation_index.h"
#include "teson/data/packing.h"
#include "teson/data/token_shards.h"

namespace teson::data {

/// Where the documents of a split begin and end, and what follows from that. By default nothing
/// does: the split is one long text.
struct DocumentLayout {
  std::span<const IndexedConversation> conversations;  ///< needed only during construction
  bool packs = false;         ///< the corpus has conversations, be it in the other split
  bool positions = false;     ///< batches have them, so attention stays inside each conversation
  bool masks_text = false;    ///< and inside each document of text
  TokenId end_of_text = 0;    ///< pads too
  bool end_is_begin = false;  ///< that token is also the BOS, so it opens the next document
  bool shares_rows = true;    ///< false: each conversation has a row of its own
};

struct PackingCounts {
  std::uint64_t conversations = 0;
  std::uint64_t truncated = 0;  ///< longer than a row, so only their beginning is used
  std::uint64_t dropped = 0;    ///< without a target in the part that fits a row
  std::uint64_t longest = 0;    ///< tokens
  std::uint64_t padding = 0;    ///< tokens

  PackingCounts& operator+=(const PackingCounts& other);
};

struct TokenRange {
  std::uint64_t begin = 0, end = 0;
};

/// A stretch of a split as numbered rows of sequence_length + 1 tokens. First come the windows of
/// its text, of which neighbours share a token. Then come rows that are packed with whole
/// conversations and with the text that fills no window. Immutable. Threads: any.
class Sequences {
 public:
  /// Of the tokens from `begin` to before `end`. Takes 16 bytes of memory for each conversation.
  Sequences(TokenStream tokens, std::uint64_t begin, std::uint64_t end,
            std::uint32_t sequence_length, const DocumentLayout& layout);

  std::uint64_t size() const { return windows_ + packing_.rows(); }
  const PackingCounts& counts() const { return counts_; }
  /// Appends a row to the batch. Errors are those of TokenStream::read.
  Result<void> append_to(Batch& batch, std::uint64_t index) const;
  /// The tokens of the split that a row is made of, in its order.
  std::vector<TokenRange> ranges_of(std::uint64_t index) const;

 private:
  struct TextRun {
    std::uint64_t first_token, first_window;
  };
  void add_text(std::uint64_t begin, std::uint64_t end);
  void add_conversation(const IndexedConversation& conversation);
  void add_item(std::uint64_t begin, std::uint64_t length, bool is_text);
  Result<void> append_tokens(Batch& batch, std::uint64_t begin, std::size_t count,
                             bool is_text) const;

  TokenStream tokens_;
  std::uint32_t length_;
  DocumentLayout layout_;
  std::vector<TextRun> runs_;
  std::uint64_t windows_ = 0;
  // The items that are packed.
  std::vector<std::uint64_t> begins_;
  std::vector<std::uint32_t> lengths_;
  std::vector<bool> is_text_;
  Packing packing_;
  PackingCounts counts_;
};

}  // namespace teson::data
