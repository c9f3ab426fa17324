//! Listens on a unix socket in the file system. Only one router can use a path. The file has mode
//! 0600 from the start and is removed when the router ends; a file left by a router that was killed
//! is replaced.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, connect, listen, socket,
};
use nix::sys::stat::{Mode, fchmod};

use crate::io::directory::CreatedDirectories;

/// Why the router cannot listen on a socket.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another router is already listening on this path.
    #[error("another router answers on {}", .0.display())]
    Live(PathBuf),
    /// The path exists, but is not a socket.
    #[error("{} exists and is not a socket", .0.display())]
    NotASocket(PathBuf),
    /// A system call failed.
    #[error("cannot listen on {}: {reason}", path.display())]
    Refused {
        /// The path of the socket.
        path: PathBuf,
        /// The underlying OS error.
        reason: io::Error,
    },
}

/// A guard for the file of a listening unix socket. Dropping the guard removes the file.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: u64,
    made: CreatedDirectories,
}

impl SocketFile {
    /// Prevents the socket's parent directories from being removed on drop, because other processes
    /// may have bind-mounted them.
    pub(crate) fn keep_directories(&mut self) {
        self.made.keep();
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If another process has replaced the file, leave it in place.
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Creates a non-blocking unix listener at `path`, with file mode 0600.
///
/// The caller holds the lock of the state directory, so a second start of the same router cannot
/// race with this one.
///
/// `kind` may also be `SOCK_SEQPACKET`: `UnixListener` only calls `accept`, which works for both
/// socket types.
pub(crate) fn bind_private(
    path: &Path,
    kind: SockType,
) -> Result<(UnixListener, SocketFile), SocketError> {
    let refused = |reason: io::Error| SocketError::Refused {
        path: path.to_owned(),
        reason,
    };
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let made = CreatedDirectories::ensure(directory, 0o755).map_err(refused)?;
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(refused(error)),
        Ok(file) if !file.file_type().is_socket() => {
            return Err(SocketError::NotASocket(path.to_owned()));
        }
        Ok(_) if is_live(path, kind).map_err(refused)? => {
            return Err(SocketError::Live(path.to_owned()));
        }
        Ok(_) => fs::remove_file(path).map_err(refused)?,
    }

    let socket = listening(path, kind).map_err(|error| refused(error.into()))?;
    let inode = fs::symlink_metadata(path).map_err(refused)?.ino();
    let file = SocketFile {
        path: path.to_owned(),
        inode,
        made,
    };
    Ok((UnixListener::from(socket), file))
}

/// Whether a process listens on the socket. A full backlog counts as listening.
fn is_live(path: &Path, kind: SockType) -> io::Result<bool> {
    let probe = unix_socket(kind)?;
    match connect(probe.as_raw_fd(), &UnixAddr::new(path)?) {
        Err(Errno::ECONNREFUSED | Errno::ENOENT) => Ok(false),
        // `EPROTOTYPE` means that a socket of another type is bound there.
        Ok(()) | Err(Errno::EAGAIN | Errno::EPROTOTYPE) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

fn unix_socket(kind: SockType) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    socket(AddressFamily::Unix, kind, flags, None)
}

fn listening(path: &Path, kind: SockType) -> nix::Result<OwnedFd> {
    let address = UnixAddr::new(path)?;
    let socket = unix_socket(kind)?;
    // bind() copies the socket's mode to the new file. Setting the mode first means that other
    // users never have access.
    fchmod(&socket, Mode::S_IRUSR | Mode::S_IWUSR)?;
    bind(socket.as_raw_fd(), &address)?;
    listen(&socket, Backlog::new(128)?)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use weft_testbed::Directory;

    #[test]
    fn a_socket_is_private_from_the_start_and_goes_with_its_router() {
        let dir = Directory::new();
        let path = dir.path().join("run").join("weft.sock");
        let (listener, file) = bind_private(&path, SockType::Stream).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        drop((listener, file));
        assert!(!path.exists());
    }

    #[test]
    fn the_directory_made_for_a_socket_goes_with_it_until_it_serves() {
        let dir = Directory::new();
        let run = dir.path().join("run");
        drop(bind_private(&run.join("weft.sock"), SockType::Stream).unwrap());
        assert!(!run.exists(), "a launch that is refused leaves nothing");
        let (listener, mut file) = bind_private(&run.join("weft.sock"), SockType::Stream).unwrap();
        file.keep_directories();
        drop((listener, file));
        assert!(run.exists());
    }

    #[test]
    fn a_live_socket_is_refused_and_a_dead_one_replaced() {
        let dir = Directory::new();
        let path = dir.path().join("weft.sock");
        for kind in [SockType::Stream, SockType::SeqPacket] {
            let (listener, file) = bind_private(&path, kind).unwrap();
            let error = bind_private(&path, kind).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("another router answers on {}", path.display())
            );
            assert!(path.exists(), "a refused launch removes nothing");
            drop(listener);
            std::mem::forget(file); // as after kill -9
            assert!(path.exists());
            drop(bind_private(&path, kind).unwrap());
        }
    }

    #[test]
    fn a_file_that_is_no_socket_is_left_alone() {
        let dir = Directory::new();
        let path = dir.path().join("weft.sock");
        fs::write(&path, "precious").unwrap();
        assert!(matches!(
            bind_private(&path, SockType::Stream),
            Err(SocketError::NotASocket(_))
        ));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }

    #[test]
    fn a_socket_of_another_process_is_not_removed() {
        let dir = Directory::new();
        let path = dir.path().join("weft.sock");
        let (_first, file) = bind_private(&path, SockType::Stream).unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        let (_second, _place) = bind_private(&path, SockType::Stream).unwrap();
        drop(file);
        assert!(path.exists());
    }
}
