"""Body files, their repair, and full disks."""
