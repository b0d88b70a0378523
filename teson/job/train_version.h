#pragma once

namespace teson::job {

/// The train.version of a new run. Runs of every version train by the same rules. Only version 1
/// has other parameters: the language model alone of a multimodal base model.
inline constexpr int newest_train_version = 5;
/// Runs of earlier versions keep FlashAttention, whose rounding is not cuDNN's.
inline constexpr int cudnn_attention_version = 5;

}  // namespace teson::job
