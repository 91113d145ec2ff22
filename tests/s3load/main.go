// Command s3load uploads objects to the bucket "bench", or downloads them again, and prints the rate and the median latency as
// JSON. scripts/bench/stores runs it.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
)

// The server does not have to hash such a body.
const unsigned = "UNSIGNED-PAYLOAD"

var (
	bucket      = flag.String("bucket", "", "URL of the bucket")
	method      = flag.String("method", http.MethodPut, "PUT or GET")
	size        = flag.Int("size", 4096, "bytes per object")
	count       = flag.Int("count", 1, "number of objects")
	concurrency = flag.Int("concurrency", 1, "requests in flight")

	credentials = aws.Credentials{AccessKeyID: os.Getenv("AWS_ACCESS_KEY_ID"), SecretAccessKey: os.Getenv("AWS_SECRET_ACCESS_KEY")}
	signer      = v4.NewSigner()
	client      = http.Client{Timeout: 2 * time.Minute, Transport: &http.Transport{MaxIdleConnsPerHost: 64}}
)

func transfer(number int, body []byte) error {
	url := fmt.Sprintf("%s/%d-%d-%d", *bucket, *size, *concurrency, number)
	request, err := http.NewRequest(*method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("X-Amz-Content-Sha256", unsigned)
	if err := signer.SignHTTP(context.Background(), credentials, request, unsigned, "s3", "us-east-1", time.Now()); err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	received, err := io.Copy(io.Discard, response.Body)
	if err == nil && (response.StatusCode != http.StatusOK || *method == http.MethodGet && received != int64(*size)) {
		return fmt.Errorf("%s %s: %s with %d bytes", *method, url, response.Status, received)
	}
	return err
}

func main() {
	flag.Parse()
	latencies := make([]time.Duration, *count)
	var next atomic.Int64
	var workers sync.WaitGroup
	var content []byte
	if *method == http.MethodPut {
		content = make([]byte, *size)
		rand.Read(content)
	}
	start := time.Now()
	for range *concurrency {
		workers.Go(func() {
			for number := int(next.Add(1)) - 1; number < *count; number = int(next.Add(1)) - 1 {
				sent := time.Now()
				if err := transfer(number, content); err != nil {
					log.Fatal(err)
				}
				latencies[number] = time.Since(sent)
			}
		})
	}
	workers.Wait()
	rate := float64(*count) / time.Since(start).Seconds()
	slices.Sort(latencies)
	result := map[string]float64{"rate": rate, "p50_ms": latencies[*count/2].Seconds() * 1000}
	if err := json.NewEncoder(os.Stdout).Encode(result); err != nil {
		log.Fatal(err)
	}
}
