Lines of ``httpAccessLog`` end with the duration in seconds.
