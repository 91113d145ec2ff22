package main

import (
	"context"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	cofferv1 "coffer-files-example/coffer/v1"
)

const (
	// messageBytesMax allows 4 MiB of content plus overhead; gRPC's default limit is 4 MiB in total.
	messageBytesMax = 6 << 20
	// callTimeout limits a call including its retries. The caller's context can set a shorter deadline.
	callTimeout = time.Minute
)

// session holds a logged-in user's bearer token. It is sent with each call, and only over TLS.
type session struct{ token string }

func (s *session) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if s.token == "" {
		return nil, nil
	}
	return map[string]string{"authorization": "Bearer " + s.token}, nil
}

func (s *session) RequireTransportSecurity() bool { return true }

// connect returns a client for the gateway at address, trusting the CA certificate in caFile.
func connect(address, caFile string, user *session) (cofferv1.FilesServiceClient, *grpc.ClientConn, error) {
	authority, err := credentials.NewClientTLSFromFile(caFile, "")
	if err != nil {
		return nil, nil, err
	}
	connection, err := grpc.NewClient(address,
		grpc.WithTransportCredentials(authority),
		grpc.WithPerRPCCredentials(user),
		grpc.WithUnaryInterceptor(retry),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(messageBytesMax), grpc.MaxCallSendMsgSize(messageBytesMax)))
	if err != nil {
		return nil, nil, err
	}
	return cofferv1.NewFilesServiceClient(connection), connection, nil
}

// reason returns the stable reason code of a failed call, or "" if the error did not come from Coffer.
// Match on it rather than on the message.
func reason(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.GetDomain() == "coffer" {
			return info.GetReason()
		}
	}
	return ""
}

// retryAfter returns the suggested retry delay of a transient error.
func retryAfter(err error) (time.Duration, bool) {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.RetryInfo); ok {
			return info.GetRetryDelay().AsDuration(), true
		}
	}
	return 0, false
}

// retry repeats a call while it fails with OVERLOADED, which means that it had no effect. Other transient errors, such as
// CLUSTER_UNAVAILABLE, are returned because the call may already have taken effect.
func retry(ctx context.Context, method string, request, answer any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for {
		err := invoke(ctx, method, request, answer, connection, options...)
		pause, passes := retryAfter(err)
		if reason(err) != "OVERLOADED" || !passes {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return err
		}
	}
}
