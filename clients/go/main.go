// Registers a user, stores some files and handles an error.
//
//	go run . <host:port of a gateway> <the cluster's ca.pem> <user name> < password
package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"

	cofferv1 "coffer-files-example/coffer/v1"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 4 {
		log.Fatal("usage: go run . <host:port of a gateway> <the cluster's ca.pem> <user name> < password")
	}
	password, err := bufio.NewReader(os.Stdin).ReadString('\n')
	if err != nil {
		log.Fatal("cannot read the password from standard input: ", err)
	}
	if err := run(os.Args[1], os.Args[2], os.Args[3], strings.TrimSpace(password)); err != nil {
		log.Fatal(err)
	}
}

func run(address, caFile, name, password string) error {
	ctx := context.Background()
	user := &session{}
	files, connection, err := connect(address, caFile, user)
	if err != nil {
		return err
	}
	defer connection.Close()

	made, err := files.Register(ctx, &cofferv1.RegisterRequest{Name: name, Password: password})
	if err != nil {
		return err
	}
	user.token = made.GetSession().GetToken()
	fmt.Printf("registered; the recovery code has %d characters\n", len(made.GetRecoveryCode()))

	path, text := "/"+name+"/notes/today.txt", "first thoughts"
	put, err := files.Put(ctx, &cofferv1.PutRequest{
		Path: path, Content: &cofferv1.PutRequest_Text{Text: text}, Parents: true,
	})
	if err != nil {
		return err
	}
	digest := sha256.Sum256([]byte(text))
	same := bytes.Equal(digest[:], put.GetFile().GetSha256())
	fmt.Printf("version %d checksum matches: %t\n", put.GetFile().GetVersion(), same)
	got, err := files.Get(ctx, &cofferv1.GetRequest{Path: path, AsText: true})
	if err != nil {
		return err
	}
	fmt.Println("now:", got.GetText())

	if err := putMany(ctx, files, "/"+name+"/many", 200); err != nil {
		return err
	}
	listed, err := list(ctx, files, "/"+name+"/many")
	if err != nil {
		return err
	}
	fmt.Println("listed:", len(listed))

	onlyNew := uint64(0)
	_, err = files.Put(ctx, &cofferv1.PutRequest{
		Path: path, Content: &cofferv1.PutRequest_Text{Text: "too late"}, IfVersion: &onlyNew,
	})
	if reason(err) != "FILE_EXISTS" {
		return fmt.Errorf("expected FILE_EXISTS, got: %w", err)
	}
	fmt.Println("rejected:", reason(err))
	_, err = files.Logout(ctx, &cofferv1.LogoutRequest{})
	return err
}

// putMany exceeds the per-user concurrency limit; the gateway queues the excess calls.
func putMany(ctx context.Context, files cofferv1.FilesServiceClient, directory string, count int) error {
	failures := make([]error, count)
	var puts sync.WaitGroup
	for number := range count {
		puts.Go(func() {
			_, failures[number] = files.Put(ctx, &cofferv1.PutRequest{
				Path:    fmt.Sprintf("%s/%d", directory, number),
				Content: &cofferv1.PutRequest_Text{Text: "x"},
				Parents: true,
			})
		})
	}
	puts.Wait()
	return errors.Join(failures...)
}

// list returns all entries of a directory, following page tokens.
func list(ctx context.Context, files cofferv1.FilesServiceClient, directory string) ([]*cofferv1.File, error) {
	var all []*cofferv1.File
	request := &cofferv1.FilesServiceListRequest{Path: directory, PageSize: 150}
	for {
		page, err := files.List(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.GetFiles()...)
		if page.GetNextPageToken() == "" {
			return all, nil
		}
		request.PageToken = page.GetNextPageToken()
	}
}
