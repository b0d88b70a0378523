#include "teson/net/certificates.h"

#include <cstdlib>
#include <utility>

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <unistd.h>

#include "teson/base/world.h"
#include "teson/net/tls.h"
#include "teson/net/tls_tunnel.h"

namespace teson::net {

Result<TlsFiles> TlsFiles::from_environment() {
  std::string found;
  std::string missing;
  const auto read = [&](const std::string& name) {
    const char* const value = std::getenv(name.c_str());
    std::string path = value == nullptr ? "" : value;
    std::string& names = path.empty() ? missing : found;
    names += (names.empty() ? "" : " and ") + name;
    return path;
  };
  TlsFiles files{read("TESON_TLS_CERT"), read("TESON_TLS_KEY"), read("TESON_TLS_CA")};
  if (found.empty() || missing.empty()) return files;
  return fail(ErrorKind::invalid, "found {} without {}; set all three for TLS, or none", found,
              missing);
}

Result<std::shared_ptr<Tls>> Tls::load(const TlsFiles& files) {
  ERR_clear_error();
  std::shared_ptr<Tls> tls(new Tls);
  tls->context_.reset(new_tls_context(), SSL_CTX_free);
  SSL_CTX* const ssl = tls->context();
  SSL_CTX_set_verify(ssl, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, nullptr);
  // By default OpenSSL would prompt for a passphrase on the terminal.
  SSL_CTX_set_default_passwd_cb(ssl, [](char*, int, int, void*) { return 0; });
  const auto bad_file = [](const std::string& path, const std::string& expected) {
    std::string why = openssl_errors();
    if (::access(path.c_str(), R_OK) != 0) why = "the file is missing or unreadable";
    return fail(ErrorKind::invalid, "{}: expected {} in PEM format: {}", path, expected, why);
  };
  if (SSL_CTX_use_certificate_chain_file(ssl, files.certificate.c_str()) != 1)
    return bad_file(files.certificate, "a TLS certificate");
  if (SSL_CTX_use_PrivateKey_file(ssl, files.key.c_str(), SSL_FILETYPE_PEM) != 1 ||
      SSL_CTX_check_private_key(ssl) != 1)
    return bad_file(files.key, "the unencrypted private key of " + files.certificate);
  if (SSL_CTX_load_verify_locations(ssl, files.authority.c_str(), nullptr) != 1)
    return bad_file(files.authority, "a CA certificate");
  return tls;
}

Result<std::shared_ptr<Tls>> Tls::from_environment() {
  TESON_TRY(const TlsFiles files, TlsFiles::from_environment());
  if (files.certificate.empty()) return nullptr;
  auto loaded = load(files);
  if (!loaded) return fail(loaded.error().in("TESON_TLS_*"));
  return loaded;
}

Result<std::shared_ptr<Tls>> Tls::for_address(const Address& address, std::shared_ptr<Tls> given) {
  if (address.family() != Address::Family::tcp || World::current() != nullptr) return nullptr;
  if (given) return given;
  return from_environment();
}

Result<Socket> Tls::wrap(Socket socket, HandshakeRole role, Instant deadline, int cancel_fd) {
  return encrypt(std::move(socket), role, "", deadline, cancel_fd, shared_from_this());
}

}  // namespace teson::net
