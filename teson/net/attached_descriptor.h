#pragma once

#include <cstring>

#include <sys/socket.h>

namespace teson::net {

/// The control data with which sendmsg passes a descriptor over a Unix socket.
class AttachedDescriptor {
 public:
  /// This must live until `message` has been sent.
  void attach(msghdr& message, int descriptor) {
    message.msg_control = control_;
    message.msg_controllen = sizeof(control_);
    cmsghdr* const rights = CMSG_FIRSTHDR(&message);
    rights->cmsg_level = SOL_SOCKET;
    rights->cmsg_type = SCM_RIGHTS;
    rights->cmsg_len = CMSG_LEN(sizeof(int));
    std::memcpy(CMSG_DATA(rights), &descriptor, sizeof(descriptor));
  }

 private:
  alignas(cmsghdr) char control_[CMSG_SPACE(sizeof(int))] = {};
};

}  // namespace teson::net
