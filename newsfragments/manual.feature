The manual shows how to copy backups to S3 with rclone, rotate a token, look up a Python exception, and turn on debug logs.
