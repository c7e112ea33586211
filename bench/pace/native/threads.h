// Finds the moment at which no other thread of the engine or the server can run.
#pragma once

#include <dirent.h>
#include <fcntl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include <cstring>
#include <string>
#include <vector>

// The threads of one process, without the caller.
class Threads {
 public:
  void watch(pid_t process) {
    process_ = process;
    folder_ = "/proc/" + std::to_string(process) + "/task/";
    list();
  }

  // Waits for each thread in turn. One can wake another that has had its turn, which `progress` reveals.
  void wait() {
    struct stat folder;
    if (stat(folder_.c_str(), &folder)) return;
    // The folder has a link for each thread.
    if (folder.st_nlink != links_) list();
    links_ = folder.st_nlink;
    for (int file : files_)
      for (useconds_t pause = 50; can_run(file); pause += pause < 2000 ? pause / 2 : 0) usleep(pause);
  }

  // A number that changes when one of the threads has run and gone to sleep.
  long progress() const {
    if (process_ == getpid()) {
      rusage all, own;
      getrusage(RUSAGE_SELF, &all);
      getrusage(RUSAGE_THREAD, &own);
      return all.ru_nvcsw - own.ru_nvcsw;
    }
    clockid_t clock;
    timespec used{};
    if (process_ && !clock_getcpuclockid(process_, &clock)) clock_gettime(clock, &used);
    return used.tv_nsec;
  }

 private:
  void list() {
    for (int file : files_) close(file);
    files_.clear();
    DIR *folder = opendir(folder_.c_str());
    if (!folder) return;
    while (dirent *entry = readdir(folder))
      if (const int thread = atoi(entry->d_name); thread && thread != gettid())
        files_.push_back(open((folder_ + entry->d_name + "/stat").c_str(), O_RDONLY | O_CLOEXEC));
    closedir(folder);
  }

  bool can_run(int file) {
    char line[40] = {};
    if (pread(file, line, sizeof line - 1, 0) <= 0) {
      links_ = 0;
      return false;
    }
    const char state = strrchr(line, ')')[2];
    return state == 'R' || state == 'D';
  }

  pid_t process_ = 0;
  nlink_t links_ = 0;
  std::string folder_;
  std::vector<int> files_;
};
