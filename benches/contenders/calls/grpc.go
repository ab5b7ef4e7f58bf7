package main

import (
	"context"
	"io"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

const grpcConnectionsPerAddress = 5

type grpcSlot struct {
	address string
	number  int
}

// grpcChannels has the connections, which last from one request to the next.
type grpcChannels map[grpcSlot]*grpc.ClientConn

func (channels grpcChannels) open(ctx context.Context, r *request, caller int) (_ connection, err error) {
	slot := grpcSlot{r.Addresses[caller%len(r.Addresses)], caller / len(r.Addresses) % grpcConnectionsPerAddress}
	if channels[slot] == nil {
		options := grpc.WithDefaultCallOptions(grpc.ForceCodec(encodedRequests{}), grpc.MaxCallRecvMsgSize(1<<30))
		channels[slot], err = grpc.NewClient(slot.address, grpc.WithTransportCredentials(insecure.NewCredentials()), options)
	}
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+r.Token)
	return grpcConnection{ctx, channels[slot], map[string]grpcMethod{}}, err
}

// encodedRequests is a codec that sends bytes as they are, and decodes the responses.
type encodedRequests struct{}

func (encodedRequests) Name() string                        { return "proto" }
func (encodedRequests) Marshal(message any) ([]byte, error) { return message.([]byte), nil }
func (encodedRequests) Unmarshal(data []byte, message any) error {
	return proto.Unmarshal(data, message.(proto.Message))
}

type grpcMethod struct {
	path     string
	isStream bool
	response protoreflect.MessageType
}

type grpcConnection struct {
	ctx     context.Context
	channel *grpc.ClientConn
	methods map[string]grpcMethod
}

// encode finds the types in the registry, because the SDK's generated package is internal.
func (c grpcConnection) encode(s step) ([]byte, error) {
	found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName("nomad.v1." + s.Method))
	if err != nil {
		return nil, errUnknownCall
	}
	method := found.(protoreflect.MethodDescriptor)
	response := must(protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName()))
	c.methods[s.Method] = grpcMethod{"/nomad.v1." + strings.Replace(s.Method, ".", "/", 1), method.IsStreamingServer(), response}
	message := must(protoregistry.GlobalTypes.FindMessageByName(method.Input().FullName())).New().Interface()
	if err := protojson.Unmarshal([]byte(s.Text), message); err != nil {
		return nil, err
	}
	return proto.Marshal(message)
}

// stream returns a function that waits for the next response.
func (c grpcConnection) stream(method grpcMethod, message []byte) (func() (int, error), error) {
	stream, err := c.channel.NewStream(c.ctx, &grpc.StreamDesc{ServerStreams: true}, method.path)
	if err != nil {
		return nil, err
	}
	return func() (int, error) {
		response := method.response.New().Interface()
		err := stream.RecvMsg(response)
		return proto.Size(response), err
	}, stream.SendMsg(message)
}

func (c grpcConnection) exchange(s step, message []byte) (total int, _ error) {
	method := c.methods[s.Method]
	if !method.isStream {
		response := method.response.New().Interface()
		err := c.channel.Invoke(c.ctx, method.path, message, response)
		return proto.Size(response), err
	}
	receive, err := c.stream(method, message)
	for size := 0; err == nil; total += size {
		size, err = receive()
	}
	if err == io.EOF {
		return total, nil
	}
	return total, err
}

func (c grpcConnection) subscribe(s step) (func() (int, error), error) {
	message, err := c.encode(s)
	if err != nil {
		return nil, err
	}
	receive, err := c.stream(c.methods[s.Method], message)
	if err == nil {
		_, err = receive()
	}
	return receive, err
}
