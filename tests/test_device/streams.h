#pragma once

#include <c10/core/Device.h>

namespace teson::test_device {

/// Registers the implementation of c10's device guards, streams and events. A stream's native
/// handle is its number, so the default stream's is null, as on CUDA.
void register_streams();

c10::DeviceIndex device_count();

/// Each thread has its own current device and stream, both 0 at first.
c10::Device current_device();
int current_stream();

/// Makes the host wait. Throws "sync: …" inside a pass, and "hang: …" if the stream is stalled.
void synchronize_stream(int stream, const char* operation);

/// Notes a kernel launch. Throws "hang: …" if 1,000 wait behind a stalled collective, where CUDA
/// would block the host.
void count_launch(int stream, const char* operation);

}  // namespace teson::test_device
