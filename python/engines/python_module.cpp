#include "python/engines/python_module.h"

#include <nlohmann/json.hpp>

#include "python/engines/make_engine.h"
#include "teson/data/batch.h"
#include "teson/profile/scope.h"
#include "teson/train/step/batch_size.h"

namespace teson::python {
namespace {

// No exception may reach ctypes, and no collective may follow one that has failed.
int attempt_in(TesonBuckets& buckets, const std::function<Result<void>()>& call) {
  if (buckets.error) return 0;
  const Result<void> done = train::attempt(call);
  if (done) return 1;
  // libtorch appends a stack trace.
  const std::string& message = done.error().message;
  buckets.error = Error{done.error().kind, message.substr(0, message.find('\n'))};
  return 0;
}

}  // namespace

PythonModule::PythonModule(const job::Config& config, const TesonModule& calls)
    : calls_(calls),
      seed_(config.train.seed),
      frozen_width_(config.train.compute == job::Compute::bf16 ? 2 : sizeof(float)) {}

Result<PythonModule> PythonModule::build(const job::Config& config, const TesonModule& calls) {
  if (!calls.build(job::python_settings(config).c_str())) return fail(ErrorKind::invalid, answer());
  PythonModule module(config, calls);
  for (const auto& entry : nlohmann::json::parse(answer())) {
    const auto name = entry.at("name").get<std::string>();
    const auto kind = entry.at("kind").get<std::string>();
    const auto shape = entry.at("shape").get<std::vector<std::int64_t>>();
    if (kind == "frozen") {
      module.frozen_layout_.add(name, shape, /*decay=*/false);
    } else if (kind == "averaged") {
      module.layout_.add_averaged(name, shape);
    } else {
      module.layout_.add(name, shape, /*decay=*/shape.size() > 1);
    }
  }
  for (const train::FlatEntry& entry : module.layout_.entries)
    module.offsets_.push_back(entry.offset);
  module.used_.resize(module.offsets_.size());
  for (const train::FlatEntry& entry : module.frozen_layout_.entries)
    module.offsets_.push_back(module.layout_.elements + entry.offset);
  return module;
}

Result<void> PythonModule::place(const std::string& device, float* weights, std::byte* frozen) {
  std::vector<void*> addresses;
  addresses.reserve(offsets_.size());
  for (const train::FlatEntry& entry : layout_.entries)
    addresses.push_back(weights == nullptr ? nullptr : weights + entry.offset);
  for (const train::FlatEntry& entry : frozen_layout_.entries) {
    const std::size_t bytes = static_cast<std::size_t>(entry.offset) * frozen_width_;
    addresses.push_back(frozen == nullptr ? nullptr : frozen + bytes);
  }
  storages_.resize(offsets_.size());
  TesonPlace place{.device = device.c_str(),
                   .offsets = offsets_.data(),
                   .addresses = addresses.data(),
                   .storages = storages_.data()};
  if (!calls_.place(&place)) return fail(ErrorKind::invalid, answer());
  class_ = answer();
  return {};
}

Result<void> PythonModule::draw(std::size_t entry, std::int64_t first, std::span<std::byte> into,
                                std::size_t width) const {
  const auto count = static_cast<std::int64_t>(into.size() / width);
  if (calls_.draw(static_cast<std::int64_t>(entry), first, count, into.data(),
                  static_cast<std::int64_t>(width)))
    return {};
  return fail(ErrorKind::invalid, answer());
}

Result<float> PythonModule::run(const data::Batch& batch, bool training, float* gradient,
                                TesonBuckets* buckets, const TesonListener* listener) {
  TesonPass pass{.tokens = batch.tokens.empty() ? nullptr : batch.tokens.data(),
                 .positions = batch.positions.empty() ? nullptr : batch.positions.data(),
                 .rows = static_cast<std::int64_t>(batch.rows),
                 .width = static_cast<std::int64_t>(batch.width),
                 .step = static_cast<std::int64_t>(batch.step),
                 .lane = static_cast<std::int32_t>(batch.lane),
                 .microbatch = static_cast<std::int32_t>(batch.microbatch),
                 .seed = train::random_seed(batch, seed_),
                 .training = training,
                 .gradient = gradient,
                 .buckets = buckets,
                 .cuts = buckets == nullptr ? nullptr : buckets->cuts.data(),
                 .bucket_count = buckets == nullptr ? 0 : std::ssize(buckets->cuts) - 1,
                 .loss = 0,
                 .targets = 0,
                 .used = used_.data(),
                 .listener = listener,
                 .is_refused = false};
  profile::Recorder* const recorder = profile::current();
  const auto recording = recorder == nullptr ? nullptr : record_operators(*recorder, *this);
  const bool succeeded = calls_.run(&pass);
  // The loss of another rank is no fault of the model's, whatever Python has made of it.
  if (buckets != nullptr && buckets->error) return fail(*buckets->error);
  if (!succeeded) return fail(pass.is_refused ? ErrorKind::invalid : ErrorKind::failed, answer());
  targets_ = pass.targets;
  return pass.loss;
}

Result<void> PythonModule::orthogonalize(float* matrix, std::int64_t rows,
                                         std::int64_t columns) const {
  if (!calls_.orthogonalize(matrix, rows, columns)) return fail(ErrorKind::failed, answer());
  return {};
}

}  // namespace teson::python

TESON_EXPORT void teson_report_final(const TesonListener* to, std::size_t entry) {
  to->listener.on_final_entry(to->layout, entry);
}

/// Brackets the making of a batch, so that a profile does not count its operators as the model's.
TESON_EXPORT void teson_set_loading(bool is_loading) {
  using namespace teson::profile;
  static Scope loading;
  loading =
      is_loading ? Scope(Label{.name = "data loading", .style = Label::Style::opaque}) : Scope();
}

TESON_EXPORT void teson_set_batch_size(int samples) {
  teson::train::function_batch_size = samples;
}

// These return 1 for success. See train::PassBuckets and TesonBuckets.

TESON_EXPORT int teson_gather(TesonBuckets* buckets, const std::size_t* wanted, std::size_t count) {
  return teson::python::attempt_in(
      *buckets, [&] { return buckets->collectives.gather({wanted, count}, std::nullopt); });
}

TESON_EXPORT int teson_drop(TesonBuckets* buckets, std::size_t bucket) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    buckets->collectives.drop(bucket);
    return {};
  });
}

TESON_EXPORT int teson_open_gradient(TesonBuckets* buckets, std::size_t bucket, float** gradient) {
  return teson::python::attempt_in(*buckets, [&]() -> teson::Result<void> {
    TESON_TRY(*gradient, buckets->open_gradient(bucket));
    return {};
  });
}

TESON_EXPORT int teson_scatter(TesonBuckets* buckets, std::size_t bucket) {
  return teson::python::attempt_in(*buckets, [&] { return buckets->collectives.scatter(bucket); });
}
