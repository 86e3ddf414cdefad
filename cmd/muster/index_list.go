package main

import (
	"context"
	"fmt"
	"io"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/image"
)

// An indexListing holds the results of 'index list'.
type indexListing struct {
	image   string
	indexes []image.ListedIndex // the indexes that are attached to the image or stored in index.location
	why     string              // explains why the image has no attached index
	own     *image.ListedIndex  // an index from the user's index directories, which does not count as published
}

func (a *app) indexList() *cobra.Command {
	var platform string
	c := &cobra.Command{
		Use:   "list IMAGE",
		Short: "list the indexes of an image that are attached to it or in index.location",
		Args:  arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			l, err := a.listIndexes(cmd.Context(), args[0], platform)
			if err != nil {
				return err
			}
			return a.result(l.indexes, l.print)
		},
	}
	c.Flags().StringVar(&platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	a.jsonFlag(c)
	return c
}

func (a *app) listIndexes(ctx context.Context, name, platform string) (indexListing, error) {
	l := indexListing{image: name, indexes: []image.ListedIndex{}}
	repo, err := a.repository(name)
	if err != nil {
		return l, err
	}
	img, err := repo.Resolve(ctx, platform)
	if err != nil {
		return l, err
	}
	attached, why, err := image.ListAttached(ctx, repo, img)
	if err != nil {
		return l, err
	}
	l.indexes, l.why, l.own = append(l.indexes, attached...), why, a.opener().OwnIndex(ctx, img)
	site, err := a.opener().SiteIndex(ctx, img)
	if err != nil {
		a.warn(fmt.Sprintf("cannot read index.location: %v", err))
	}
	if site != nil {
		l.indexes = append(l.indexes, *site)
	}
	return l, nil
}

func (l indexListing) print(w io.Writer) {
	if len(l.indexes) == 0 {
		fmt.Fprintf(w, "%s: no index: %s\n", l.image, l.why)
		if l.own != nil {
			fmt.Fprintf(w, "Your own starts use the one in %s.\n", l.own.Location)
		}
		return
	}
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "INDEX\tFORMAT\tLAYERS\tPACKED\tPROFILE\tTO FETCH\t")
	for _, x := range l.indexes {
		format, remark := "SOCI "+x.Version, x.Reason
		if x.Location != "" {
			format, remark = "muster v1", "in "+x.Location
		}
		fmt.Fprintf(tw, "%s\t%s\t%d\t%d\t%v\t%s\t%s\n", short(x.Digest), format, x.Layers, x.Packed, x.Profile, megabytes(x.Bytes), remark)
	}
	_ = tw.Flush()
}
