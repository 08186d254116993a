//! The AppArmor profile of all containers. Without one, the machine's profiles would attach to a
//! container's programs by their paths.

/// The profile's name.
pub const NAME: &str = "synod-default";

/// The profile, for `apparmor_parser`.
pub const PROFILE: &str = "
profile synod-default flags=(attach_disconnected, mediate_deleted) {
  # Capabilities, mounts and the seccomp filter limit these. Programs inherit this profile.
  capability,
  file,
  network,

  # A seccomp filter cannot see the family that a 32-bit program asks for.
  deny network alg,
  deny network vsock,
  deny mount,

  # Other processes are subject to their own profiles.
  signal (receive),
  ptrace (readby, tracedby),
  signal (send) peer=synod-default,
  ptrace (read, trace) peer=synod-default,

  # Only a process's own directory is writable in /proc, and only cgroups in /sys.
  deny /proc/{*,[^0-9]*/**} w,
  deny /proc/{kcore,sysrq-trigger} r,
  deny /sys/{[^f]*,fs/[^c]*}/** wlkx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwlkx,
}
";
