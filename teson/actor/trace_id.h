#pragma once

// This is the public include path of actor::trace_id.

#include "teson/actor/internal/trace_id.h"
