#include "teson/worker/first_state.h"

#include <span>

#include <fmt/format.h>

#include "teson/train/recovery/replica_checkpoint.h"
#include "teson/weights/base_model.h"
#include "teson/weights/base_weights.h"
#include "teson/weights/model_source.h"
#include "teson/weights/open_checkpoint.h"

namespace teson::worker {

namespace {

Result<void> load_weights(const std::string& model, train::Replica& replica) {
  TESON_TRY(auto source, weights::ModelSource::open_base(model));
  if (const auto tokens = replica.config().model.vocabulary)
    source = weights::with_vocabulary(std::move(source), *tokens);
  weights::ParametersByName parameters(*source);
  auto taken = replica.shard().set_weights(
      [&](const train::FlatEntry& entry, std::size_t first, std::span<float> into) {
        return parameters.read(entry.name, entry.shape, into, first);
      });
  return taken ? parameters.finish() : taken;
}

Result<void> load_weights_and_moments(const std::string& model, train::Replica& replica) {
  const auto checkpoint = weights::open_checkpoint(model, checkpoint::Verify::sizes);
  if (checkpoint) return train::begin_with(replica, *checkpoint);
  return fail(checkpoint.error().in("train.init_optimizer needs a run or a checkpoint"));
}

}  // namespace

Result<void> load_first_state(const job::Config& config, train::Replica& replica) {
  const std::string model = job::base_model_dir(config);
  if (model.empty() || weights::builds_on_base_model(config)) return {};
  // The leader chooses among the checkpoints of a run, which may be going on.
  const auto choose = [&]() -> Result<std::string> {
    if (!replica.group().leads()) return "";
    return weights::ModelSource::open_base(model).map(
        [](const auto& source) { return source->folder().string(); });
  };
  return replica.group()
      .from_leader(choose())
      .and_then([&](const std::string& folder) {
        return (config.train.init_optimizer ? load_weights_and_moments : load_weights)(folder,
                                                                                       replica);
      })
      .map_error([&](const Error& error) {
        return error.in(fmt::format("train.init_from: '{}'", model));
      });
}

}  // namespace teson::worker
