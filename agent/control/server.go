package control

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/muster-hpc/muster/internal/panics"
)

// An Agent is what answers. Its methods are called at the same time; contexts end with the client.
type Agent interface {
	Stage(ctx context.Context, c Caller, q StageRequest, tell func(StageEvent) error) error
	Unstage(ctx context.Context, c Caller, q UnstageRequest) (UnstageReply, error)
	Squashfs(ctx context.Context, c Caller, q SquashfsRequest) (SquashfsReply, error)
	Status(ctx context.Context, c Caller, q StatusRequest) (Status, error)
	Prestage(ctx context.Context, c Caller, q PrestageRequest, tell func(PrestageEvent) error) error
	// Tasks is told when a job's tasks begin and end on this host.
	Tasks(ctx context.Context, c Caller, q TasksRequest) error
	// Read gives bytes of q.Range in order, some in each call of send, which keeps none of them.
	Read(ctx context.Context, c Caller, q ReadRequest, send func([]byte) error) error
	Records(ctx context.Context, c Caller, q RecordsRequest, tell func(RecordsEvent) error) error
	FirstRead(ctx context.Context, c Caller, q FirstReadRequest) error
}

// A Server answers on a socket.
type Server struct {
	Agent Agent
	// ExitCode is the exit code for an error; nil: 1 for all.
	ExitCode func(error) int

	grpc *grpc.Server
}

// Listen makes the socket. One that a dead agent left is replaced; of a living one it says so.
func Listen(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}
	if c, err := net.DialTimeout("unix", path, time.Second); err == nil {
		_ = c.Close()
		return nil, fmt.Errorf("socket %s: another agent is already listening", path)
	}
	if st, err := os.Lstat(path); err == nil && st.Mode().IsRegular() && st.Size() > 0 {
		return nil, fmt.Errorf("socket %s: a file has that name; choose another path", path)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	// Everybody may ask; who it is, the kernel says, and what he may do, the agent.
	if err := os.Chmod(path, 0o666); err != nil {
		_ = l.Close()
		return nil, err
	}
	return l, nil
}

// Serve answers on l until Stop.
func (s *Server) Serve(l net.Listener) error {
	if err := s.grpc.Serve(l); !errors.Is(err, grpc.ErrServerStopped) { // Stop came first
		return err
	}
	return nil
}

// New readies a server for Serve.
func New(a Agent, exitCode func(error) int) *Server {
	s := &Server{Agent: a, ExitCode: exitCode}
	who := newCallers()
	s.grpc = grpc.NewServer(
		grpc.Creds(who), grpc.InTapHandle(who.tap), grpc.ForceServerCodecV2(codec{}), grpc.MaxRecvMsgSize(maxRequest), grpc.MaxSendMsgSize(maxMessage),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		// Our own methods look at the caller themselves and pass these over; see Also.
		grpc.UnaryInterceptor(func(ctx context.Context, q any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (_ any, err error) {
			defer panics.Recover(&err)
			if err := onlyRoot(ctx); err != nil {
				return nil, err
			}
			return next(ctx, q)
		}),
		grpc.StreamInterceptor(func(srv any, g grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) (err error) {
			defer panics.Recover(&err)
			if !strings.HasPrefix(info.FullMethod, "/"+service+"/") {
				if err := onlyRoot(g.Context()); err != nil {
					return err
				}
			}
			return next(srv, g)
		}),
	)
	s.grpc.RegisterService(&description, s)
	return s
}

// Also is where services of others are registered, before Serve. Only root may call them.
func (s *Server) Also() grpc.ServiceRegistrar { return s.grpc }

func onlyRoot(ctx context.Context) error {
	c, err := callerOf(ctx)
	if err == nil && !c.Root() {
		err = status.Error(codes.PermissionDenied, "this request requires root")
	}
	return err
}

// Stop cancels all calls. It does not wait for them to return.
func (s *Server) Stop() { s.grpc.Stop() }

var description = grpc.ServiceDesc{
	ServiceName: service,
	HandlerType: (*any)(nil),
	Methods: []grpc.MethodDesc{
		{MethodName: "Unstage", Handler: unary(func(s *Server, ctx context.Context, c Caller, q UnstageRequest) (UnstageReply, error) {
			return s.Agent.Unstage(ctx, c, q)
		})},
		{MethodName: "Squashfs", Handler: unary(func(s *Server, ctx context.Context, c Caller, q SquashfsRequest) (SquashfsReply, error) {
			return s.Agent.Squashfs(ctx, c, q)
		})},
		{MethodName: "Status", Handler: unary(func(s *Server, ctx context.Context, c Caller, q StatusRequest) (Status, error) {
			return s.Agent.Status(ctx, c, q)
		})},
		{MethodName: "Tasks", Handler: unary(func(s *Server, ctx context.Context, c Caller, q TasksRequest) (struct{}, error) {
			return struct{}{}, s.Agent.Tasks(ctx, c, q)
		})},
		{MethodName: "FirstRead", Handler: unary(func(s *Server, ctx context.Context, c Caller, q FirstReadRequest) (struct{}, error) {
			return struct{}{}, s.Agent.FirstRead(ctx, c, q)
		})},
		{MethodName: "ReadWait", Handler: unary(serveReadWait)},
		{MethodName: "OwnWait", Handler: unary(serveOwnWait)},
		{MethodName: "Remove", Handler: unary(serveRemove)},
	},
	Streams: []grpc.StreamDesc{
		{StreamName: "Stage", ServerStreams: true, Handler: streaming(func(s *Server, ctx context.Context, c Caller, q StageRequest, send func(StageEvent) error) error {
			return s.Agent.Stage(ctx, c, q, send)
		})},
		{StreamName: "Lease", ServerStreams: true, Handler: streaming(serveLease)},
		{StreamName: "Prestage", ServerStreams: true, Handler: streaming(func(s *Server, ctx context.Context, c Caller, q PrestageRequest, send func(PrestageEvent) error) error {
			return s.Agent.Prestage(ctx, c, q, send)
		})},
		{StreamName: "Records", ServerStreams: true, Handler: streaming(func(s *Server, ctx context.Context, c Caller, q RecordsRequest, send func(RecordsEvent) error) error {
			return s.Agent.Records(ctx, c, q, send)
		})},
		{StreamName: "Read", ServerStreams: true, Handler: streaming(func(s *Server, ctx context.Context, c Caller, q ReadRequest, send func(chunk) error) error {
			return s.Agent.Read(ctx, c, q, func(b []byte) error { return send(chunk{b: b}) })
		})},
	},
}
