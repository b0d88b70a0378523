#include "teson/engine/exported/exported_module.h"

#include <exception>

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/pages.h"
#include "teson/engine/exported/interpreter.h"
#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

model::NamedParameter without_values(const job::Parameter& parameter) {
  const auto pages = allocate_pages(static_cast<std::size_t>(parameter.elements) * sizeof(float));
  const at::Tensor tensor =
      at::from_blob(pages.get(), parameter.shape, [pages](void*) {}, at::kFloat);
  return {parameter.name, tensor.set_requires_grad(!parameter.is_frozen()), parameter.decay,
          parameter.kind};
}

}  // namespace

Result<std::shared_ptr<ExportedModule>> ExportedModule::open(const std::filesystem::path& folder,
                                                             graph::Target target) {
  std::shared_ptr<ExportedModule> module(new ExportedModule(target));
  TESON_TRY(module->model_, weights::read_exported_model(folder));
  if (module->model_.route != job::Route::compiler)
    return fail(ErrorKind::invalid, "'{}' holds no exported model", folder.string());
  try {
    for (const job::Parameter& parameter : module->model_.parameters) {
      module->parameters_.push_back(without_values(parameter));
      module->tensors_.push_back(module->parameters_.back().tensor);
    }
    TESON_TRY_VOID(module->add_pass(folder / "training"));
    for (const char* name : {"evaluation", "evaluation_short"}) {
      if (file_exists(folder / fmt::format("{}.json", name)))
        TESON_TRY_VOID(module->add_pass(folder / name));
    }
  } catch (const std::exception& error) {
    return from_torch(fmt::format("reading '{}'", folder.string()), error);
  }
  return module;
}

Result<void> ExportedModule::add_pass(const std::filesystem::path& stem) {
  TESON_TRY(const std::string text, read_file(stem.string() + ".json"));
  TESON_TRY(const std::string constants, read_file(stem.string() + ".bin", SIZE_MAX));
  auto program = weights::parse_exported_program(text);
  if (!program) return fail(program.error().in(fmt::format("'{}.json'", stem.string())));
  passes_.push_back({.program = *program,
                     .loss_constants = constants_of(program->loss, constants),
                     .count_constants = constants_of(program->count, constants)});
  return {};
}

at::Tensor ExportedModule::empty_input(const job::Config& config, bool training) const {
  if (!job::has_corpus(config)) {
    const std::int64_t bytes = passes_.at(training ? 0 : 1).program.batch_bytes;
    return at::empty({bytes / std::int64_t{sizeof(std::int64_t)}}, at::kLong);
  }
  std::vector<std::int64_t> sizes{config.batch.sequences, config.batch.sequence_length + 1};
  if (model_.packed) sizes.insert(sizes.begin(), 2);
  return at::empty(sizes, at::kLong);
}

const std::string& ExportedModule::batch_signature(bool training) const {
  return passes_.at(training ? 0 : 1).program.batch;
}

const ExportedModule::Pass& ExportedModule::pass_for(const at::Tensor& input, bool training) const {
  const std::string tokens = fmt::format("int64[{}]", fmt::join(input.sizes(), ", "));
  for (std::size_t i = training ? 0 : 1; i < (training ? 1 : passes_.size()); ++i)
    if (input.dim() == 1 || passes_[i].program.batch == tokens) return passes_[i];
  throw std::runtime_error(fmt::format("the model was not exported for batches of {}", tokens));
}

at::Tensor ExportedModule::loss_sum(const at::Tensor& input, bool training) const {
  const Pass& pass = pass_for(input, training);
  return interpret(pass.program.loss, {input, tensors_, pass.loss_constants, target_});
}

double ExportedModule::targets(const at::Tensor& input, bool training) const {
  const Pass& pass = pass_for(input, training);
  const at::NoGradGuard no_gradients;
  return interpret(pass.program.count, {input, {}, pass.count_constants}).item<double>();
}

}  // namespace teson::engine
