# A continuous backup, with chunks, to an S3 server.
backup:
  enabled: true
  publicKeys:
    - coffer-backup-1-000000000000000000000000000000000000000000000000000000000000000000000000
  bucket: s3://backups/coffer
  envSecret: coffer-s3
  chunks: true
