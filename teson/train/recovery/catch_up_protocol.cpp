#include "teson/train/recovery/catch_up_protocol.h"

#include <algorithm>

namespace teson::train {

std::vector<Slice> slices_of(const ShardedState& shard, const std::vector<UpdateRule>& rules) {
  constexpr auto slice_elements = static_cast<std::size_t>(4 * flat_block);
  std::vector<Slice> slices;
  for (std::size_t entry = 0; entry < rules.size(); ++entry) {
    const Shards::Piece own = shard.piece_of(shard.layout().entries[entry]);
    const bool is_whole = rules[entry].method == job::Method::muon;
    const std::size_t at_once = is_whole ? own.elements : slice_elements;
    for (std::size_t first = 0; first < own.elements; first += at_once) {
      slices.push_back({entry,
                        {.begin = own.begin + first,
                         .elements = std::min(at_once, own.elements - first),
                         .place = own.place + first}});
    }
  }
  return slices;
}

net::ChannelOptions catch_up_channel(const std::string& job, const std::string& secret) {
  net::ChannelOptions options;
  options.handshake.job_id = job;
  options.handshake.purpose = "catch-up";
  options.handshake.secret = secret;
  // The model bounds both: a slice can be a whole matrix, and each is requested at most once at a
  // time.
  options.payload_bytes_max = options.outgoing_bytes_max = std::size_t{1} << 40;
  options.outgoing_messages_max = std::size_t{1} << 20;
  return options;
}

}  // namespace teson::train
