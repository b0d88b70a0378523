#include "teson/train/parallel/staged_transport.h"

#include <algorithm>
#include <vector>

#include "teson/base/check.h"
#include "teson/train/parallel/socket_transport.h"

namespace teson::train {
namespace {

class StagedTransport final : public Transport {
 public:
  StagedTransport(comm::Communicator& communicator, Arrays& arrays, std::size_t buffer_elements,
                  const TransportOptions& options)
      : sockets_(socket_transport(communicator, options)),
        arrays_(arrays),
        ranks_(static_cast<std::size_t>(communicator.size())),
        chunk_elements_(buffer_elements / (2 * ranks_)),
        buffer_(arrays.allocate_copy(buffer_elements)) {
    TESON_CHECK(chunk_elements_ > 0, buffer_elements, ranks_);
  }

  std::string name() const override { return "host staging"; }
  Result<void> wait() override { return {}; }

  Result<void> run(const Exchange& exchange) override {
    std::vector<Exchange> rounds;
    split(exchange, &Exchange::sends, rounds);
    split(exchange, &Exchange::receives, rounds);
    for (const Exchange& round : rounds)
      TESON_TRY_VOID(run_round(round));
    return {};
  }

 private:
  using Transfers = std::vector<Exchange::Transfer>;

  // A round has at most one chunk for each peer and direction.
  void split(const Exchange& exchange, Transfers Exchange::* direction,
             std::vector<Exchange>& rounds) const {
    std::vector<std::size_t> chunks(ranks_);
    for (const auto& [data, peer] : exchange.*direction) {
      for (const std::span<float> chunk : chunks_of(data, chunk_elements_)) {
        const std::size_t round = chunks[static_cast<std::size_t>(peer)]++;
        rounds.resize(std::max(rounds.size(), round + 1));
        (rounds[round].*direction).push_back({chunk, peer});
      }
    }
  }

  std::span<float> slot(const Exchange::Transfer& transfer, bool incoming) const {
    const std::size_t index = 2 * static_cast<std::size_t>(transfer.peer) + (incoming ? 1 : 0);
    return {buffer_.get() + index * chunk_elements_, transfer.data.size()};
  }

  // Copies can throw, so none runs while the communicator uses the buffer.
  Result<void> run_round(const Exchange& round) {
    Exchange staged;
    for (const auto& send : round.sends) {
      arrays_.read(send.data.data(), slot(send, false));
      staged.send(slot(send, false), send.peer);
    }
    for (const auto& receive : round.receives)
      staged.receive(slot(receive, true), receive.peer);
    TESON_TRY_VOID(sockets_->run(staged));
    for (const auto& receive : round.receives)
      arrays_.write(slot(receive, true), receive.data.data());
    return {};
  }

  std::unique_ptr<Transport> sockets_;
  Arrays& arrays_;
  std::size_t ranks_, chunk_elements_;
  Array buffer_;
};

}  // namespace

std::unique_ptr<Transport> staged_transport(comm::Communicator& communicator, Arrays& arrays,
                                            std::size_t buffer_elements,
                                            const TransportOptions& options) {
  return std::make_unique<StagedTransport>(communicator, arrays, buffer_elements, options);
}

}  // namespace teson::train
