// A rank on the compiler's route whose batches Python makes: see models/compiled_worker.py.
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "python/engines/hooks_pass.h"
#include "teson/data/batch.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/worker/rank.h"

/// Python's half. Each function returns whether it succeeded, and gives its error to teson_answer.
struct TesonBatches {
  bool (*open)(const char* settings);
  /// A validation batch has its index in `step`.
  bool (*pack)(bool training, std::int64_t step, std::int32_t lane, std::int32_t microbatch,
               std::uint32_t seed, const char* signature, void* buffer);
};

/// Runs this process as one rank; returns its exit status.
TESON_EXPORT int teson_run_compiled_rank(const TesonBatches* batches) {
  using namespace teson;
  return worker::run_rank(
      [batches](const job::Config& config, std::size_t) -> Result<std::unique_ptr<train::Engine>> {
        if (!batches->open(job::python_settings(config).c_str()))
          return fail(ErrorKind::invalid, python::answer());
        const auto pack = [batches, seed = config.train.seed](
                              const data::Batch& place, bool training, const std::string& signature,
                              std::span<std::byte> buffer) -> Result<void> {
          if (batches->pack(training, static_cast<std::int64_t>(place.step),
                            static_cast<std::int32_t>(place.lane),
                            static_cast<std::int32_t>(place.microbatch),
                            train::random_seed(place, seed), signature.c_str(), buffer.data()))
            return {};
          return fail(ErrorKind::failed, python::answer());
        };
        return engine::exported_engine(config, pack);
      });
}
