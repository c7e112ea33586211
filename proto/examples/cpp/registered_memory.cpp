// Moves a prompt's first block between KVKeep and memory that this process shares with the server (docs/getting-started/connectors.md).
// `put` reads the block from the standard input, and `get` writes it to the standard output.

#include <endian.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <iostream>
#include <stdexcept>
#include <string>
#include <system_error>

#include "kvkeep/v1/wire.pb.h"

namespace kv = kvkeep::v1;

constexpr size_t kBlockBytes = 2 << 20;

void CheckErrno(bool succeeded, const char* what) {
  if (!succeeded) {
    throw std::system_error(errno, std::generic_category(), what);
  }
}

// An absent error has no kind.
void CheckError(const kv::ErrorDetail& error) {
  if (!error.kind().empty()) {
    throw std::runtime_error(error.kind() + ": " + error.message());
  }
}

// Makes one call at a time. An engine would send several, and match the replies by `Envelope.call`.
class Connection {
 public:
  explicit Connection(const std::string& path) : socket_(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    CheckErrno(socket_ >= 0, "socket");
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    path.copy(address.sun_path, sizeof address.sun_path - 1);
    CheckErrno(connect(socket_, reinterpret_cast<sockaddr*>(&address), sizeof address) == 0, path.c_str());
  }
  Connection(const Connection&) = delete;
  ~Connection() { close(socket_); }

  kv::Envelope Call(kv::Envelope request, int descriptor = -1) {
    request.set_call(++last_call_);
    request.set_end(true);
    Send(request.SerializeAsString(), descriptor);
    kv::Envelope reply;
    do {
      reply = Receive();
    } while (reply.has_heartbeat());
    CheckError(reply.error());
    return reply;
  }

 private:
  // The lengths are little-endian. No frame of this program has a payload.
  struct Header {
    uint32_t envelope_bytes;
    uint32_t payload_bytes;
  };

  void Send(std::string envelope, int descriptor) {
    Header header{htole32(envelope.size()), 0};
    iovec pieces[] = {{&header, sizeof header}, {envelope.data(), envelope.size()}};
    msghdr message{};
    message.msg_iov = pieces;
    message.msg_iovlen = 2;
    alignas(cmsghdr) char control[CMSG_SPACE(sizeof descriptor)] = {};
    if (descriptor >= 0) {
      message.msg_control = control;
      message.msg_controllen = sizeof control;
      cmsghdr* rights = CMSG_FIRSTHDR(&message);
      rights->cmsg_level = SOL_SOCKET;
      rights->cmsg_type = SCM_RIGHTS;
      rights->cmsg_len = CMSG_LEN(sizeof descriptor);
      std::memcpy(CMSG_DATA(rights), &descriptor, sizeof descriptor);
    }
    const ssize_t bytes = sizeof header + envelope.size();
    CheckErrno(sendmsg(socket_, &message, MSG_NOSIGNAL) == bytes, "sendmsg");
  }

  kv::Envelope Receive() {
    Header header;
    Read(&header, sizeof header);
    std::string bytes(le32toh(header.envelope_bytes), '\0');
    Read(bytes.data(), bytes.size());
    kv::Envelope envelope;
    if (header.payload_bytes != 0 || !envelope.ParseFromString(bytes)) {
      throw std::runtime_error("the server sent an unexpected frame");
    }
    return envelope;
  }

  void Read(void* into, ssize_t bytes) {
    if (recv(socket_, into, bytes, MSG_WAITALL) != bytes) {
      throw std::runtime_error("the connection to the server broke");
    }
  }

  const int socket_;
  uint64_t last_call_ = 0;
};

void SayHello(Connection& connection) {
  char instance_id[16];
  CheckErrno(getentropy(instance_id, sizeof instance_id) == 0, "getentropy");
  kv::Envelope request;
  kv::HelloRequest* hello = request.mutable_hello();
  hello->set_major(1);
  hello->set_instance_id(instance_id, sizeof instance_id);
  if (const char* token = std::getenv("KVKEEP_TOKEN")) {
    hello->set_token(token);
  }
  connection.Call(request);
}

// The memory of one block, as this process and as the server address it.
struct Buffer {
  char* data;
  kv::Scatter scatter;
};

Buffer RegisterBuffer(Connection& connection) {
  const int file = memfd_create("kv-cache", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  CheckErrno(file >= 0, "memfd_create");
  CheckErrno(fallocate(file, 0, 0, kBlockBytes) == 0, "fallocate");
  // The server maps only files that cannot shrink, and uses slower system calls for others.
  CheckErrno(fcntl(file, F_ADD_SEALS, F_SEAL_SHRINK) == 0, "F_ADD_SEALS");
  void* data = mmap(nullptr, kBlockBytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  CheckErrno(data != MAP_FAILED, "mmap");

  kv::Envelope request;
  request.mutable_register_region()->set_length(kBlockBytes);
  const kv::Envelope reply = connection.Call(request, file);
  close(file);

  Buffer buffer{static_cast<char*>(data), {}};
  kv::RegionRuns* runs = buffer.scatter.add_runs();
  runs->set_region_id(reply.register_region_reply().region_id());
  runs->set_run_bytes(kBlockBytes);
  return buffer;
}

void Put(Connection& connection, const kv::Handle& handle, const std::string& key, const Buffer& buffer) {
  kv::Envelope request;
  kv::PutFromRequest* put = request.mutable_put_from();
  *put->mutable_reserve()->mutable_handle() = handle;
  kv::PutBlock* block = put->mutable_reserve()->add_blocks();
  block->set_key(key);
  block->add_parts()->set_length(kBlockBytes);
  *put->add_from() = buffer.scatter;

  const kv::PutFromReply reply = connection.Call(request).put_from_reply();
  if (reply.reserve().granted_blocks() == 0 || reply.reserve().answers(0).has_in_progress()) {
    throw std::runtime_error("the server cannot take the block at the moment: try again");
  }
  CheckError(reply.reserve().answers(0).refused());
  for (const kv::CommitResult& result : reply.commit().results()) {
    CheckError(result.error());
  }
}

void Get(Connection& connection, const kv::Handle& handle, const std::string& key, const Buffer& buffer) {
  kv::Envelope request;
  kv::GetIntoRequest* get = request.mutable_get_into();
  *get->mutable_get()->mutable_handle() = handle;
  get->mutable_get()->add_items()->set_key(key);
  *get->add_into() = buffer.scatter;

  const kv::GetReply item = connection.Call(request).get_into_reply().items(0);
  if (item.status() != kv::PART_STATUS_HIT) {
    throw std::runtime_error("the block is a miss: " + kv::MissReason_Name(item.reason()));
  }
}

std::string FromHex(const std::string& digits) {
  std::string bytes;
  for (size_t at = 0; at < digits.size(); at += 2) {
    bytes.push_back(static_cast<char>(std::stoi(digits.substr(at, 2), nullptr, 16)));
  }
  return bytes;
}

int main(int argc, char** argv) try {
  const std::string command = argc == 6 ? argv[1] : "";
  if (command != "put" && command != "get") {
    throw std::runtime_error("usage: registered_memory put|get SOCKET NAMESPACE_ID WEIGHTS_VERSION HEX_KEY");
  }
  kv::Handle handle;
  handle.set_namespace_id(std::stoul(argv[3]));
  handle.set_weights_version(std::stoul(argv[4]));
  const std::string key = FromHex(argv[5]);

  Connection connection(argv[2]);
  SayHello(connection);
  const Buffer buffer = RegisterBuffer(connection);
  if (command == "get") {
    Get(connection, handle, key, buffer);
    std::cout.write(buffer.data, kBlockBytes);
  } else if (std::cin.read(buffer.data, kBlockBytes)) {
    Put(connection, handle, key, buffer);
  } else {
    throw std::runtime_error("the standard input is shorter than a block of 2 MiB");
  }
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
