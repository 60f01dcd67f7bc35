// Makes reads of some blocks fail with EIO. Each file in the directory $BAD_BLOCKS is a hard link to a damaged file, and its
// name begins with the offset of the block.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { BLOCK_BYTES = 4096, BLOCKS_MAX = 16 };

static struct { dev_t device; ino_t inode; off_t offset; } blocks[BLOCKS_MAX];
static int count;

__attribute__((constructor)) static void load(void) {
    DIR *links = opendir(getenv("BAD_BLOCKS"));
    struct stat file;
    for (struct dirent *link; links && count < BLOCKS_MAX && (link = readdir(links));) {
        if (link->d_name[0] != '.' && fstatat(dirfd(links), link->d_name, &file, 0) == 0) {
            blocks[count].device = file.st_dev;
            blocks[count].inode = file.st_ino;
            blocks[count++].offset = atoll(link->d_name);
        }
    }
    if (links) closedir(links);
}

static int fails(int fd, off_t offset, size_t len) {
    struct stat file;
    if (fstat(fd, &file) != 0) return 0;
    for (int n = 0; n < count; n++) {
        if (blocks[n].device == file.st_dev && blocks[n].inode == file.st_ino && offset < blocks[n].offset + BLOCK_BYTES &&
            blocks[n].offset < offset + (off_t)len) {
            errno = EIO;
            return 1;
        }
    }
    return 0;
}

ssize_t pread64(int fd, void *out, size_t len, off64_t offset) {
    return count && fails(fd, offset, len) ? -1 : syscall(SYS_pread64, fd, out, len, offset);
}

ssize_t read(int fd, void *out, size_t len) {
    return count && fails(fd, lseek(fd, 0, SEEK_CUR), len) ? -1 : syscall(SYS_read, fd, out, len);
}
