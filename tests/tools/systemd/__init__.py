"""The units under real systemd, in a virtual machine. Only ``make systemd`` runs them: no module is named test_*."""
