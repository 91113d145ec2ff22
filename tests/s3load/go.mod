module coffer-s3load

go 1.26.0

require github.com/aws/aws-sdk-go-v2 v1.49.1

require github.com/aws/smithy-go v1.29.0 // indirect
